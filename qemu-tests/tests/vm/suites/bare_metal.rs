//! Bare-metal provisioning suite on QEMU's emulated hardware.
//!
//! Its tests share a signed bare-metal image, which is built from the binaries next to `PODIUM`.

mod disk_theft;
mod hardware;
mod invalid_configs;
mod netboot;
mod sector_size;
mod secure_boot;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context as _;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_qemu_tests::scenario::{Rig, blank, podium, project};

use crate::suites::parameters;

/// The bare-metal image and its signing key.
struct Metal {
    folder: PathBuf,
}

impl Metal {
    /// Builds the image, unless an earlier test of the same nextest run has built it.
    fn build() -> anyhow::Result<Self> {
        let kept = parameters::metal_directory();
        let metal =
            Self { folder: kept.clone().unwrap_or_else(|| project().join(".podium/metal")) };
        if kept.is_some() && metal.folder.join("image").exists() {
            return Ok(metal);
        }
        let run_id = std::env::var("NEXTEST_RUN_ID").context("use make suite ONLY=bare-metal")?;
        let stamp = metal.folder.join("run-id");
        if std::fs::read_to_string(&stamp).is_ok_and(|built_in| built_in == run_id) {
            return Ok(metal);
        }
        std::fs::create_dir_all(&metal.folder)?;
        let (key, out) = (metal.file("key"), metal.file("image"));
        let _ = std::fs::remove_dir_all(&key);
        podium(&["image", "secure-boot-key", &key])?;
        let build = ["image", "build", "--allow-newer", "--hardware", "metal", "--enrol"];
        print!("{}", podium(&[&build[..], &["--secure-boot", &key, "--out", &out]].concat())?);
        std::fs::write(stamp, run_id)?;
        Ok(metal)
    }

    fn file(&self, name: &str) -> String {
        self.folder.join(name).display().to_string()
    }

    /// Options for UEFI machines with enough memory for the installer to hold an image.
    fn options(&self, name: &str, machines: u16) -> anyhow::Result<ClusterOptions> {
        Ok(ClusterOptions {
            image: self.folder.join("image"),
            machines,
            expect: Some(1),
            firmware: Firmware::Uefi,
            ..blank(&format!("metal-{name}"))?
        })
    }

    /// Builds an installation ISO, optionally with a machine config.
    fn iso(&self, rig: &Rig, config: Option<&str>) -> anyhow::Result<PathBuf> {
        let out = rig.cluster.layout().cluster().join("podium.iso").display().to_string();
        let image = self.file("image");
        let config = config.map(|file| ["--config", file]);
        podium(
            &[&["image", "iso", &out, "--image", &image], config.as_slice().as_flattened()]
                .concat(),
        )?;
        Ok(out.into())
    }
}

/// Powers a machine on, performs its setup steps, and prints the time until it is Ready.
fn to_ready(
    rig: &mut Rig,
    machine: u16,
    how: &str,
    help: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    rig.cluster.machine(machine).power_on()?;
    // The Node may still be Ready from the previous boot.
    let ready = help(rig).and_then(|()| rig.wait_for_line(machine, &["is ready: https"]));
    let ready = ready.and_then(|_| rig.wait_ready());
    ready.with_context(|| format!("{how}\n{}", rig.cluster.consoles()))?;
    let (took, factor) =
        (begun.elapsed().as_secs_f64(), rig.cluster.accelerator().0.timings_factor());
    println!("{how}: Ready after {took:.0}s (timings.factor {factor})");
    Ok(())
}
