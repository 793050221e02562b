//! Standalone image builder: `build PROGRAMS OUT [CACHE]` builds the image, and `build pin` updates the lock file.

use std::path::PathBuf;

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let lock = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("podium-image.lock");
    let programs = arguments.next().unwrap_or_default();
    let cache = |path: Option<String>| {
        PathBuf::from(path.unwrap_or_else(|| "target/image-cache".to_owned()))
    };
    let mirrors = podium_image::fetch::Mirrors::of_host(None)?;
    if programs == "pin" {
        print!("{}", podium_image::pin(&lock, mirrors, &cache(arguments.next()))?);
        return Ok(());
    }
    let out = PathBuf::from(arguments.next().unwrap_or_else(|| "target/image".to_owned()));
    let artifacts = podium_image::build(&podium_image::BuildOptions {
        programs: programs.into(),
        lock: Some(lock),
        mirrors,
        cache: cache(arguments.next()),
        out,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        allow_newer: false,
        compression: podium_image::initramfs::CompressionLevel::Best,
        variant: podium_image::Variant::default(),
    })?;
    for note in &artifacts.notes {
        println!("note: {note}");
    }
    for path in [&artifacts.uki, &artifacts.kernel, &artifacts.initramfs, &artifacts.disk] {
        println!("{}  {}", podium_image::checksum(path)?, path.display());
    }
    Ok(())
}
