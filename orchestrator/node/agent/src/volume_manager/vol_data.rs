//! The kubelet's `vol_data.json` files, which some CSI drivers and backup tools read to map a path to a volume. Podium
//! never reads them.

use std::fs;
use std::path::{Path, PathBuf};

use podium_types::{object, storage};
use serde_json::{Value, json};

use super::driver::DriverError;
use super::source::Source;

const FILE: &str = "vol_data.json";

pub(super) fn build(source: &Source, node: &str) -> Value {
    let (driver, handle) = (&source.id.driver, &source.id.handle);
    json!({
        "specVolID": object::name(&source.volume),
        "volumeHandle": handle,
        "driverName": driver,
        "nodeName": node,
        "attachmentID": storage::attachment_name(driver, handle, node),
        "volumeLifecycleMode": if source.is_inline() { "Ephemeral" } else { "Persistent" },
    })
}

/// Writes the `vol_data.json` that belongs to a staging or target path.
pub(super) fn write(path: &Path, data: &Value) -> Result<(), DriverError> {
    let Some(directory) = directory(path) else { return Ok(()) };
    let (file, text) = (directory.join(FILE), data.to_string());
    // A driver may read the file while its volume is republished.
    if fs::read_to_string(&file).is_ok_and(|present| present == text) {
        return Ok(());
    }
    fs::create_dir_all(&directory)
        .and_then(|()| fs::write(&file, text))
        .map_err(DriverError::from_io("write", &file))
}

/// Removes the `vol_data.json` that belongs to a staging or target path, if there is one.
pub(super) fn remove(path: &Path) {
    let Some(directory) = directory(path) else { return };
    let _absent = fs::remove_file(directory.join(FILE));
    for own in directory.ancestors().take(2).filter(|_| is_block_staging(path)) {
        let _not_empty = fs::remove_dir(own);
    }
}

pub(super) fn is_block_staging(path: &Path) -> bool {
    path.parent().is_some_and(|it| it.ends_with("volumeDevices/staging"))
}

/// Returns the directory of a path's `vol_data.json`. For a mount point, the file is next to it. A block volume has one
/// file for all pods, in `volumeDevices/<name>/data`.
fn directory(path: &Path) -> Option<PathBuf> {
    let (parent, name) = (path.parent()?, path.file_name()?);
    if is_block_staging(path) {
        return Some(parent.with_file_name(name).join("data"));
    }
    (name == "mount" || name == "globalmount").then(|| parent.to_owned())
}
