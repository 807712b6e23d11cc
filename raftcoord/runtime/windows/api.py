"""The Win32 functions that the standard library lacks, and the translation of their errors.

Each library is loaded privately, so that these prototypes do not affect other users of `ctypes`.
"""

import ctypes
import errno
import sys
from collections.abc import Callable
from ctypes import c_int, c_size_t, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR
from typing import Any, Final

assert sys.platform == "win32"

# Python reports these as EACCES or EINVAL, but storage must recognize a full disk and a bad sector.
_ERRNOS: Final = {
    19: errno.EROFS,  # ERROR_WRITE_PROTECT
    23: errno.EIO,  # ERROR_CRC
    27: errno.EIO,  # ERROR_SECTOR_NOT_FOUND
    29: errno.EIO,  # ERROR_WRITE_FAULT
    30: errno.EIO,  # ERROR_READ_FAULT
    39: errno.ENOSPC,  # ERROR_HANDLE_DISK_FULL
    483: errno.EIO,  # ERROR_DEVICE_HARDWARE_ERROR
    1117: errno.EIO,  # ERROR_IO_DEVICE
    1295: errno.EDQUOT,  # ERROR_DISK_QUOTA_EXCEEDED
}


def error_for(code: int, path: str | None = None) -> OSError:
    """Return the exception for a Windows error code, with the `errno` that Linux would report."""
    text = ctypes.FormatError(code).strip().rstrip(".")
    if code in _ERRNOS:
        return OSError(_ERRNOS[code], text, path)
    return OSError(0, text, path, code)  # Python derives `errno` and the subclass from the code


def _function(
    library: ctypes.CDLL, name: str, result: Any, *arguments: Any, failure: int = 0
) -> Callable[..., int]:
    """Declare a function, which raises OSError instead of returning `failure`."""

    def check(value: int, *_: object) -> int:
        if value == failure:
            raise error_for(ctypes.get_last_error())
        return value

    function: Any = library[name]
    function.restype, function.argtypes, function.errcheck = result, arguments, check
    declared: Callable[..., int] = function
    return declared


_kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)
_security: Final = ctypes.WinDLL("advapi32", use_last_error=True)
_winsock: Final = ctypes.WinDLL("ws2_32", use_last_error=True)
_NEW_HANDLE: Final = ctypes.c_ssize_t  # unlike HANDLE, it converts NULL and INVALID_HANDLE_VALUE to 0 and -1
_SOCKET: Final = c_size_t
_P: Final = c_void_p

create_file = _function(
    _kernel, "CreateFileW", _NEW_HANDLE, LPCWSTR, DWORD, DWORD, _P, DWORD, DWORD, HANDLE, failure=-1
)
create_directory = _function(_kernel, "CreateDirectoryW", BOOL, LPCWSTR, _P)
move_file = _function(_kernel, "MoveFileExW", BOOL, LPCWSTR, LPCWSTR, DWORD)
read_file = _function(_kernel, "ReadFile", BOOL, HANDLE, _P, DWORD, _P, _P)
write_file = _function(_kernel, "WriteFile", BOOL, HANDLE, _P, DWORD, _P, _P)
flush_file = _function(_kernel, "FlushFileBuffers", BOOL, HANDLE)
lock_file = _function(_kernel, "LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, _P)
set_file_information = _function(_kernel, "SetFileInformationByHandle", BOOL, HANDLE, c_int, _P, DWORD)
close_handle = _function(_kernel, "CloseHandle", BOOL, HANDLE)

create_job = _function(_kernel, "CreateJobObjectW", _NEW_HANDLE, _P, LPCWSTR)
set_job_information = _function(_kernel, "SetInformationJobObject", BOOL, HANDLE, c_int, _P, DWORD)
assign_to_job = _function(_kernel, "AssignProcessToJobObject", BOOL, HANDLE, HANDLE)
open_process = _function(_kernel, "OpenProcess", _NEW_HANDLE, DWORD, BOOL, DWORD)

open_process_token = _function(_security, "OpenProcessToken", BOOL, HANDLE, DWORD, _P)
get_token_information = _function(_security, "GetTokenInformation", BOOL, HANDLE, c_int, _P, DWORD, _P)
format_sid = _function(_security, "ConvertSidToStringSidW", BOOL, _P, _P)
parse_security_descriptor = _function(
    _security, "ConvertStringSecurityDescriptorToSecurityDescriptorW", BOOL, LPCWSTR, DWORD, _P, _P
)

select = _function(_winsock, "select", c_int, c_int, _P, _P, _P, _P, failure=-1)
socket_ioctl = _function(
    _winsock, "WSAIoctl", c_int, _SOCKET, DWORD, _P, DWORD, _P, DWORD, _P, _P, _P, failure=-1
)
