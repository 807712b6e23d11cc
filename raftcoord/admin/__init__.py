"""The admin client for cluster operations. It uses blocking sockets, with no session or event loop."""
