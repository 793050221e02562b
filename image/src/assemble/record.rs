//! The manifest's record of how an image was built, which the preflight checks of later upgrades compare.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use podium_init::hardware::matches;
use podium_init::os_image::BuildRecord;
use podium_shim_protocol::runtimes;

use crate::Variant;
use crate::deb::Tree;

/// Space for the names of firmware files. The manifest has 60 KiB after the BIOS boot entry, of which the bare-metal
/// image's drivers take less than a third.
const FIRMWARE_NAMES_BYTES_MAX: usize = 36 * 1024;

/// Describes an image with these root `files`. `patterns_by_driver` has each module's `firmware=` values.
pub(super) fn describe(
    variant: &Variant,
    files: &Tree,
    patterns_by_driver: &BTreeMap<String, Vec<String>>,
) -> Result<BuildRecord> {
    let find_handler = |path: &String| {
        let path = path.strip_prefix(runtimes::DIRECTORY.trim_start_matches('/'))?;
        Some(path.strip_suffix(runtimes::BINARY)?.trim_matches('/').to_owned())
    };
    let mut firmware = group_firmware(files, patterns_by_driver);
    omit_longest_lists(&mut firmware);
    Ok(BuildRecord {
        options: variant.list_options(),
        parameters: variant.list_added_parameters()?,
        runtimes: files.keys().filter_map(find_handler).collect(),
        firmware,
    })
}

fn group_firmware(
    files: &Tree,
    patterns_by_driver: &BTreeMap<String, Vec<String>>,
) -> BTreeMap<String, BTreeSet<String>> {
    let mut firmware = BTreeMap::<String, BTreeSet<String>>::new();
    for path in files.keys().filter_map(|path| path.strip_prefix("lib/firmware/")) {
        let name = path.strip_suffix(".zst").or(path.strip_suffix(".xz")).unwrap_or(path);
        let mut drivers: Vec<&str> = patterns_by_driver
            .iter()
            .filter(|(_, patterns)| patterns.iter().any(|pattern| matches(pattern, name)))
            .map(|(driver, _)| driver.as_str())
            .collect();
        if drivers.is_empty() {
            drivers.push(BuildRecord::UNKNOWN_DRIVER);
        }
        for driver in drivers {
            firmware.entry(driver.to_owned()).or_default().insert(name.to_owned());
        }
    }
    firmware
}

/// Empties the longest lists until the rest fits into the manifest.
fn omit_longest_lists(firmware: &mut BTreeMap<String, BTreeSet<String>>) {
    // Each name has two quotes and a comma.
    let measure = |names: &BTreeSet<String>| names.iter().map(|name| name.len() + 3).sum::<usize>();
    while firmware.values().map(measure).sum::<usize>() > FIRMWARE_NAMES_BYTES_MAX
        && let Some(longest) = firmware.values_mut().max_by_key(|names| measure(names))
    {
        longest.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_files(paths: impl IntoIterator<Item = String>) -> BuildRecord {
        let files = paths.into_iter().map(|path| (path, Vec::new())).collect();
        let patterns = [("i915", "i915/*"), ("ice", "ice/ice.pkg"), ("qed", "qed/*")]
            .map(|(driver, pattern)| (driver.to_owned(), vec![pattern.to_owned()]));
        describe(&Variant::default(), &files, &patterns.into()).expect("valid")
    }

    #[test]
    fn record_lists_runtimes_and_each_drivers_firmware() {
        let paths = [
            "lib/firmware/i915/guc.bin.zst",
            "lib/firmware/ice/ice.pkg",
            "lib/firmware/my board.txt",
            "lib/podium/runtimes/runsc/arguments",
            "lib/podium/runtimes/runsc/runtime",
        ];
        let record = describe_files(paths.map(str::to_owned));
        assert_eq!(Vec::from_iter(record.runtimes), ["runsc"]);
        assert_eq!(
            serde_json::json!(record.firmware),
            serde_json::json!({"-": ["my board.txt"], "i915": ["i915/guc.bin"], "ice": ["ice/ice.pkg"]})
        );
    }

    #[test]
    fn firmware_list_that_does_not_fit_is_omitted() {
        let many = (0..5000).map(|number| format!("lib/firmware/i915/{number}.bin"));
        let record = describe_files(many.chain(["lib/firmware/ice/ice.pkg".to_owned()]));
        assert_eq!(
            serde_json::json!(record.firmware),
            serde_json::json!({"i915": [], "ice": ["ice/ice.pkg"]})
        );
    }
}
