# Usage: source .ci/wine.sh FOLDER. Sets up the environment for the Wine installation in FOLDER, an absolute path.
PATH="$PATH:/usr/lib/wine" # Debian's wine64 package puts nothing on the PATH
WINE="$(command -v wine64 || command -v wine)" || { echo "Wine is missing: install it (Debian: wine64 wine64-preloader)" >&2; exit 1; }
export WINEPREFIX="$1/prefix" WINEPATH="Z:$1/python;Z:$1/python/Library/bin" WINEDEBUG=-all
export WINEDLLOVERRIDES="mscoree,mshtml,winedbg.exe,winemenubuilder.exe=" # no downloads, dialogs or menu entries
export LC_ALL=C.UTF-8 # Wine decodes file names with the locale. Its ANSI code page is then 1252, as in the US
unset DISPLAY PYTHONDONTWRITEBYTECODE PYTHONIOENCODING PYTHONUTF8 TMPDIR
