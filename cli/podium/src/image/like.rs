//! `podium image build --like`: reads the build options of a machine's running image, or of an image file.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use podium_init::os_image::Manifest;

use crate::cluster::objects::{MACHINES, Machine};
use crate::connect::ClusterArgs;
use crate::connect::api::escaped;

const NOT_RECORDED: &str =
    "which does not record its build options: leave out --like, and pass the options of that build";

/// Returns the recorded options of `source`, which is a file if it has a slash or ends in `.efi`.
pub(super) fn read_options(
    dir: &Path,
    source: &str,
    cluster: &ClusterArgs,
) -> anyhow::Result<Vec<String>> {
    if source.contains('/') || source.ends_with(".efi") {
        return read_file_options(Path::new(source));
    }
    let machine = cluster.api(dir)?.find_as(&format!("{MACHINES}/{}", escaped(source)))?;
    extract_options(machine.context("no such machine; `podium machine list` shows their names")?)
}

fn read_file_options(path: &Path) -> anyhow::Result<Vec<String>> {
    let head = super::read_head(path)?;
    let Manifest { version, record, .. } = Manifest::read(&head).context("not an OS image")?;
    let record = record.with_context(|| format!("the image is {version}, {NOT_RECORDED}"))?;
    Ok(record.options)
}

fn extract_options(machine: Machine) -> anyhow::Result<Vec<String>> {
    if !machine.has_build_record() {
        let hint = if machine.has_metal_kernel() { ", including --hardware metal" } else { "" };
        bail!("the machine runs {}, {NOT_RECORDED}{hint}", machine.status.version);
    }
    let options = machine.status.os.build_options;
    ensure!(
        !options.is_empty(),
        "the machine reports no build options. If it has just started or got a new config, try again in a minute. If it did not boot from its disk, pass its .efi file instead"
    );
    Ok(options)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn options_that_a_rollback_left_in_the_status_are_not_used() {
        let extract = |version: &str, options: &[&str]| {
            let status = json!({"version": version, "kernel": "6.12-amd64", "os": {"buildOptions": options}});
            extract_options(decode(&json!({"status": status})).unwrap())
                .map_err(|error| error.to_string())
        };
        assert_eq!(extract("0.5.0", &["--module=a"]), Ok(vec!["--module=a".to_owned()]));
        let stale = extract("0.4.0", &["--module=a"]).unwrap_err();
        assert!(stale.starts_with("the machine runs 0.4.0") && stale.ends_with("--hardware metal"));
        assert!(extract("0.5.0", &[]).unwrap_err().contains("reports no build options"));
    }
}
