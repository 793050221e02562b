//! `podium image build --like`: reads the build options of a machine's running image, or of an image file.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_init::os_image::Manifest;

use crate::cluster::objects::{MACHINES, Machine};
use crate::connect::ClusterArgs;
use crate::connect::api::escaped;
use crate::progress;

/// A machine reads its whole image before it reports the options, and starts only once it has registered.
const INSPECTION_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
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
    let api = cluster.api(dir)?;
    let path = format!("{MACHINES}/{}", escaped(source));
    let read_machine =
        || api.find_as(&path)?.context("no such machine; `podium machine list` shows their names");
    let machine = progress::during("waiting for the machine to inspect its image", || {
        wait_for_inspection(read_machine, INSPECTION_LIMIT)
    })?;
    extract_options(machine)
}

/// Reads a machine until its status describes the running image.
fn wait_for_inspection(
    mut read_machine: impl FnMut() -> anyhow::Result<Machine>,
    limit: Duration,
) -> anyhow::Result<Machine> {
    let inspected = progress::until(limit, POLL_INTERVAL, || {
        let machine = read_machine()?;
        Ok((!is_inspecting(&machine)).then_some(machine))
    })?;
    inspected.context(
        "the machine has not reported its image: name another machine, or pass the image's .efi file instead",
    )
}

/// Whether the machine has yet to inspect its boot slots. One that has no slots reports no digest, but is blessed.
fn is_inspecting(machine: &Machine) -> bool {
    let running = &machine.status.os.running;
    machine.has_build_record() && running.digest.is_empty() && running.blessed != Some(true)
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
        "the machine reports no build options. If it did not boot from its disk, pass its .efi file instead"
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

    #[test]
    fn machine_that_has_just_started_is_read_until_it_has_inspected_its_image() {
        let wait = |version: &str, statuses: &[&serde_json::Value], limit| {
            let mut statuses = statuses.iter();
            let read_machine = || {
                let os = statuses.next().context("read too often")?;
                Ok(decode(&json!({"status": {"version": version, "os": os}})).unwrap())
            };
            let options = wait_for_inspection(read_machine, limit).and_then(extract_options);
            options.map_err(|error| error.to_string())
        };
        let started = json!({"running": {"version": "0.5.0", "digest": "", "blessed": false}});
        let on_trial = json!({"running": {"digest": "sha256:1", "blessed": false}, "buildOptions": ["--module=a"]});
        let without_slots = json!({"running": {"digest": "", "blessed": true}});

        let options = wait("0.5.0", &[&json!({}), &started, &on_trial], INSPECTION_LIMIT);
        assert_eq!(options, Ok(vec!["--module=a".to_owned()]));
        for (version, status, limit, expected) in [
            ("0.5.0", &started, Duration::ZERO, "has not reported its image"),
            ("0.5.0", &without_slots, INSPECTION_LIMIT, "did not boot from its disk"),
            ("0.4.0", &started, INSPECTION_LIMIT, "does not record its build options"),
        ] {
            let error = wait(version, &[status], limit).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
