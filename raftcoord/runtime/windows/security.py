"""The access control list (ACL) for private files, because Windows ignores file modes."""

import ctypes
import functools
import sys
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPWSTR
from typing import Final

from raftcoord.runtime.windows import api

assert sys.platform == "win32"

_CURRENT_PROCESS: Final = -1
_TOKEN_QUERY: Final = 8
_TOKEN_USER: Final = 1
_TOKEN_USER_POINTERS: Final = 32  # room for a TOKEN_USER and the longest security identifier (SID)
_SDDL_REVISION: Final = 1


class SecurityAttributes(ctypes.Structure):
    """SECURITY_ATTRIBUTES."""

    _fields_ = (("length", DWORD), ("descriptor", ctypes.c_void_p), ("is_inherited", BOOL))


@functools.cache
def private() -> SecurityAttributes:
    """Return the attributes of a file or directory that only this user and administrators can access.

    The ACL names the user, because the Administrators group owns what an elevated process creates. It also
    names the owner ("OW"), because a network share may know the user under another account. It inherits
    nothing from the parent directory ("P"), and new children inherit it ("OICI").
    """
    entries = "".join(f"(A;OICI;FA;;;{sid})" for sid in (user_sid(), "OW", "SY", "BA"))
    descriptor = ctypes.c_void_p()
    api.parse_security_descriptor(f"D:P{entries}", _SDDL_REVISION, ctypes.byref(descriptor), None)
    return SecurityAttributes(ctypes.sizeof(SecurityAttributes), descriptor, False)


@functools.cache
def user_sid() -> str:
    """Return the SID of this process's user, such as "S-1-5-21-…"."""
    token, text = HANDLE(), LPWSTR()
    user = (ctypes.c_void_p * _TOKEN_USER_POINTERS)()
    api.open_process_token(_CURRENT_PROCESS, _TOKEN_QUERY, ctypes.byref(token))
    try:
        api.get_token_information(token, _TOKEN_USER, user, ctypes.sizeof(user), ctypes.byref(DWORD()))
    finally:
        api.close_handle(token)
    api.format_sid(user[0], ctypes.byref(text))
    return str(text.value)
