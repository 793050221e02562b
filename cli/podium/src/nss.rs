//! Name Service Switch (NSS) setup for the statically linked CLI.
//!
//! Static glibc still loads the modules that the host's `nsswitch.conf` names, and with them the host's `libc.so.6`. If
//! that is another version, the process crashes. The services `files` and `dns` are built in, so lookups are restricted
//! to them.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int};

const SERVICES: [(&CStr, &CStr); 4] = [
    (c"hosts", c"files dns"),
    (c"services", c"files"),
    (c"passwd", c"files"),
    (c"group", c"files"),
];

unsafe extern "C" {
    /// Declared in glibc's `nss.h`.
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// Overrides `nsswitch.conf` for this process. Call it before the first lookup and the first thread.
pub(crate) fn use_built_in_services() -> anyhow::Result<()> {
    for (database, services) in SERVICES {
        // SAFETY: Both arguments are static, NUL-terminated strings, which glibc only reads.
        let status = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        anyhow::ensure!(status == 0, "cannot configure lookups in the NSS database {database:?}");
    }
    Ok(())
}
