//! The machines of a [`super::Cluster`]: their images, which may differ in architecture, and their accelerators.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use podium_init::Architecture;

use super::ClusterOptions;
use crate::accelerator::Accelerator;
use crate::boot::OsImage;
use crate::host_mount;
use crate::links::machine_name;
use crate::vm::{Vm, VmOptions};

/// Opens each machine's image.
pub(super) fn images(options: &ClusterOptions) -> anyhow::Result<Vec<OsImage>> {
    let mut folders = vec![None; options.machines.into()];
    for (index, folder) in &options.machine_images {
        let name = machine_name(*index);
        let chosen = folders.get_mut(usize::from(*index)).with_context(|| {
            format!(
                "--machine-image: there is no {name}: this cluster has {} machines",
                options.machines
            )
        })?;
        ensure!(chosen.replace(folder).is_none(), "--machine-image: {name} has two images");
    }
    folders.into_iter().map(|chosen| OsImage::open(chosen.unwrap_or(&options.image))).collect()
}

/// Detects the accelerator with an image of the host's architecture, if there is one.
pub(super) fn detect_accelerator(images: &[OsImage]) -> (Accelerator, String) {
    let is_native = |image: &&OsImage| {
        image.architecture().is_ok_and(|architecture| architecture == Architecture::HOST)
    };
    Accelerator::detect(images.iter().find(is_native).unwrap_or(&images[0]))
}

/// Returns the accelerator of the slowest machine, which determines the cluster's timeouts.
pub(super) fn slowest(host: Accelerator, images: &[OsImage]) -> anyhow::Result<Accelerator> {
    images.iter().try_fold(host, |slowest, image| Ok(slowest.for_guest(image.architecture()?)))
}

/// Creates the machines and any missing disks.
pub(super) fn create(
    options: &ClusterOptions,
    images: &[OsImage],
    host: Accelerator,
    configs: Vec<PathBuf>,
    sockets: &Path,
) -> anyhow::Result<Vec<Vm>> {
    let mut vms = Vec::new();
    for ((index, config), image) in (0..).zip(configs).zip(images) {
        let vm_options = VmOptions {
            index,
            memory_mebibytes: options.memory_mebibytes,
            processors: options.processors,
            disk_mebibytes: options.disk_mebibytes,
            accelerator: host.for_guest(image.architecture()?),
            firmware: options.firmware,
            config,
            extra_command_line: String::new(),
            extra_disks: options.extra_disks.clone(),
            mounts: host_mount::select(&options.mounts, index)?,
            clock: options.clock.clone(),
            volatile_cache: options.volatile_cache,
            panic_store: options.panic_store,
            lacks_cmpxchg16b: options.lacks_cmpxchg16b,
        };
        let folder = options.layout.machine(index);
        vms.push(Vm::new(
            vm_options,
            options.hardware.clone(),
            image.clone(),
            folder,
            sockets.to_owned(),
        )?);
    }
    Ok(vms)
}
