//! Shutdown teardown of replicated volumes that the node left open or exported. A dm-multipath device that holds writes
//! would block every `sync` and `reboot(2)` itself, and an NVMe export keeps a file on STATE open for writing.

use std::path::Path;

use podium_init::device_mapper::{DeviceMapper, ORIGIN, SNAPSHOT, list_devices};
use podium_init::replicated_volumes::{
    EXPORT_PREFIX, GATE, LINEAR, NFS_SERVERS, TARGET, close_export, named, stop_nfs_threads,
    stop_unused_arrays,
};
use podium_link::NFS_LINK_PREFIX;
use podium_link::netlink::Netlink;

/// Releases all held I/O. Writes that a replica has missed are acknowledged from now on, so all processes must already
/// have been killed.
pub(super) fn release_gates() {
    disconnect_nfs_servers();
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

/// Cuts the servers of shared volumes off, so that their clients get neither an error nor such an acknowledgement.
fn disconnect_nfs_servers() {
    let Ok(mut netlink) = Netlink::open() else { return };
    for link in netlink.links().unwrap_or_default() {
        if link.name.starts_with(NFS_LINK_PREFIX) {
            let _ = netlink.delete_link(link.index);
        }
    }
}

/// Stops the servers of shared volumes, which keep them mounted.
pub(super) fn stop_nfs_servers() {
    let servers = Path::new(NFS_SERVERS);
    for volume in named(servers, "") {
        let _ = stop_nfs_threads(&servers.join(volume));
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
