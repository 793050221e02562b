//! Shutdown teardown of replicated volumes that the node left open or exported. A dm-multipath device that holds writes
//! would block every `sync` and `reboot(2)` itself, and an NVMe export keeps a file on STATE open for writing.

use std::path::Path;

use podium_init::device_mapper::{DeviceMapper, ORIGIN, SNAPSHOT, list_devices};
use podium_init::replicated_volumes::{
    EXPORT_PREFIX, GATE, LINEAR, TARGET, close_export, named, stop_unused_arrays,
};

/// Releases all held I/O. Writes that a replica has missed are acknowledged from now on, so all processes must already
/// have been killed.
pub(super) fn release_gates() {
    let Ok(mapper) = DeviceMapper::open() else { return };
    for device in [ORIGIN, LINEAR].into_iter().flat_map(list_devices) {
        // The node may have been killed during a snapshot or a rebuild.
        let _ = mapper.resume(&device);
    }
    for gate in list_devices(GATE) {
        // An abandoned device rejects the message, but holds no I/O either.
        let _ = mapper.send_message(&gate, "fail_if_no_path");
    }
}

/// Releases the backing files of replicas whose volumes are not mounted. Primaries on other machines notice
/// immediately.
pub(super) fn take_down() {
    if podium_init::native::is_native() {
        // sysfs lists the host's arrays.
        return;
    }
    for export in named(&Path::new(TARGET).join("subsystems"), EXPORT_PREFIX) {
        let _ = close_export(&export);
    }
    stop_unused_arrays();
    remove_unused_devices();
}

/// Removes the mapped devices of volumes, which keep files open. Within each prefix, a device sorts before those below
/// it.
pub(super) fn remove_unused_devices() {
    let Ok(mapper) = DeviceMapper::open() else { return };
    for device in [SNAPSHOT, GATE, ORIGIN].into_iter().flat_map(list_devices) {
        // This fails for a volume that is still mounted.
        let _ = mapper.remove(&device);
    }
}
