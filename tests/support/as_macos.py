"""A pytest plugin that runs the tests as if on macOS: `make test-macos`. Child processes see Linux."""

import importlib
import resource
import sysconfig
from typing import Final

from tests.support.other_systems import become

FILE_BYTES_MAX: Final = 200_000_000  # without `posix_fallocate`, a huge reservation could fill the disk

resource.setrlimit(resource.RLIMIT_FSIZE, (FILE_BYTES_MAX, FILE_BYTES_MAX))
# These load the code or data of the platform that they see first.
sysconfig.get_config_vars()
for name in ("cryptography.x509", "psutil", "trio", "uvloop"):
    importlib.import_module(name)
become("darwin")
