//! Bare-metal provisioning suite on QEMU's emulated hardware: `podium-e2e bare-metal [TEST]...`.
//!
//! It builds a signed bare-metal image from the binaries next to `PODIUM`. `PODIUM_METAL` names a directory that caches the image between
//! runs.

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

type MetalScenario = (&'static str, fn(&Metal) -> anyhow::Result<()>);

const STORIES: [MetalScenario; 8] = [
    ("sizes", hardware::both_images_are_weighed),
    ("installs", hardware::media_install_it),
    ("fetches", hardware::configs_come_from_disks_and_servers),
    ("boots", netboot::a_cluster_boots_its_next_machines),
    ("configs", invalid_configs::bad_ones_are_undone),
    ("sectors", sector_size::encrypted_state_works_on_4096_byte_sectors),
    ("secure", secure_boot::only_our_image_opens_state),
    ("stolen", disk_theft::the_disk_of_a_voter_with_a_tpm_opens_no_secret),
];

/// The bare-metal image and its signing key.
struct Metal {
    folder: PathBuf,
}

impl Metal {
    fn build() -> anyhow::Result<Self> {
        let kept = std::env::var_os("PODIUM_METAL").map(PathBuf::from);
        let metal =
            Self { folder: kept.clone().unwrap_or_else(|| project().join(".podium/metal")) };
        if kept.is_some() && metal.folder.join("image").exists() {
            return Ok(metal);
        }
        std::fs::create_dir_all(&metal.folder)?;
        let (key, out) = (metal.file("key"), metal.file("image"));
        let _ = std::fs::remove_dir_all(&key);
        podium(&["image", "secure-boot-key", &key])?;
        let build = ["image", "build", "--allow-newer", "--hardware", "metal", "--enrol"];
        print!("{}", podium(&[&build[..], &["--secure-boot", &key, "--out", &out]].concat())?);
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

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    let unknown = wanted.iter().find(|it| STORIES.iter().all(|(name, _)| name != it));
    anyhow::ensure!(unknown.is_none(), "unknown test {unknown:?}");
    let metal = Metal::build()?;
    for (name, story) in STORIES {
        if wanted.is_empty() || wanted.iter().any(|it| it == name) {
            let begun = Instant::now();
            story(&metal).context(name)?;
            println!("{name}: {:.0}s", begun.elapsed().as_secs_f64());
        }
    }
    Ok(())
}
