//! The results of the machines' preflight checks, as `podium upgrade` reports them: warnings, and refusals that end the
//! command.

use std::collections::{BTreeMap, BTreeSet};

use podium_init::os_image::Manifest;
use serde::Deserialize;

use super::super::objects::{MACHINES, Machine};
use crate::connect::Api;
use crate::connect::api::escaped;
use crate::progress;

/// The checks that can pass later without another image or request.
const TEMPORARY_CHECKS: [&str; 4] = ["fallback", "firmware", "quorum", "room"];
/// The number of machines that a warning names.
const NAMES_MAX: usize = 3;

/// The names of the machines that each warning applies to.
type MachinesByWarning<'a> = BTreeMap<String, Vec<&'a str>>;

/// Prints each warning about the requested images once.
pub(super) struct WarningPrinter {
    digests: Vec<String>,
    printed: BTreeSet<String>,
}

impl WarningPrinter {
    pub(super) fn new(digests: Vec<String>) -> Self {
        Self { digests, printed: BTreeSet::new() }
    }

    pub(super) fn print_new(&mut self, machines: &[Machine]) {
        print(&self.take_new(machines));
    }

    /// A machine's warnings describe the image in its inactive slot.
    fn take_new<'a>(&mut self, machines: &'a [Machine]) -> MachinesByWarning<'a> {
        let mut warnings = MachinesByWarning::new();
        for machine in machines.iter().filter(|machine| machine.has_build_record()) {
            let os = &machine.status.os;
            for warning in os.warnings.iter().filter(|_| self.digests.contains(&os.other.digest)) {
                warnings.entry(warning.clone()).or_default().push(machine.name());
            }
        }
        warnings.retain(|warning, _| self.printed.insert(warning.clone()));
        warnings
    }
}

#[derive(Deserialize)]
struct ConfigText {
    text: String,
}

/// Warns about the machines whose version does not compare images itself. With the new image's `manifest`, it also names
/// the losses that their status and config reveal.
pub(super) fn warn_of_older_machines(api: &Api, machines: &[Machine], manifest: Option<&Manifest>) {
    // The general warning also covers a config that the user may not read.
    let read_modules = |machine: &Machine| {
        let path = format!("{MACHINES}/{}/config", escaped(machine.name()));
        let ConfigText { text } = api.read_as(&path).ok()?;
        Some(podium_init::config::decode(&text).ok()?.machine.modules)
    };
    print(&compare_older_machines(machines, manifest, read_modules));
}

fn compare_older_machines<'a>(
    machines: &'a [Machine],
    manifest: Option<&Manifest>,
    read_modules: impl Fn(&Machine) -> Option<Vec<String>>,
) -> MachinesByWarning<'a> {
    let mut warnings = MachinesByWarning::new();
    for machine in machines.iter().filter(|machine| !machine.has_build_record()) {
        let mut warn = |warning: String| warnings.entry(warning).or_default().push(machine.name());
        warn(format!(
            "{} does not record its build options, and checks only the drivers of disks and NICs; \
             the new image needs the same options",
            machine.status.version
        ));
        let Some(manifest) = manifest else { continue };
        let mut options = manifest.record.iter().flat_map(|record| &record.options);
        if machine.has_metal_kernel() && options.any(|option| option == "--hardware=cloud") {
            warn("the image was built without --hardware=metal".to_owned());
        }
        let modules =
            machine.is_ready().then(|| read_modules(machine)).flatten().unwrap_or_default();
        for module in modules.iter().filter(|module| !manifest.drivers.contains(*module)) {
            warn(format!("the image lacks module/{module} (used by machine.modules)"));
        }
    }
    warnings
}

fn print(warnings: &MachinesByWarning<'_>) {
    for (warning, names) in warnings {
        let more = if names.len() > NAMES_MAX { ", ..." } else { "" };
        let names = names[..names.len().min(NAMES_MAX)].join(", ");
        progress::note(format!("podium: warning: {names}{more}: {warning}"));
    }
}

/// Describes a refusal of this generation of the upgrade that waiting does not resolve, if there is one.
pub(super) fn find_lasting_refusal(machines: &[Machine], generation: i64) -> Option<String> {
    machines.iter().find_map(|machine| {
        let os = &machine.status.os;
        let is_current = os.generation == generation && os.phase == "Refused";
        let lasting =
            os.refusals.iter().filter(|it| !TEMPORARY_CHECKS.contains(&it.check.as_str()));
        let lines: String = lasting
            .map(|refusal| format!("\n  {}: {}; {}", refusal.check, refusal.found, refusal.advice))
            .collect();
        (is_current && !lines.is_empty()).then(|| {
            format!("{} rejected the image, and the upgrade waits for it{lines}", machine.name())
        })
    })
}

#[cfg(test)]
mod tests {
    use podium_init::os_image::BuildRecord;
    use serde_json::{Value, json};

    use super::*;
    use crate::connect::api::decode;

    fn machine(name: &str, version: &str, os: Value) -> Machine {
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        let status =
            json!({"version": version, "kernel": "6.12-amd64", "os": os, "conditions": conditions});
        decode(&json!({"metadata": {"name": name}, "status": status})).unwrap()
    }

    #[test]
    fn warnings_about_the_requested_image_are_printed_once() {
        let os = |digest: &str, warning: &str| json!({"other": {"digest": digest}, "warnings": [warning]});
        let machines = [
            machine("n1", "0.5.0", os("new", "lacks a")),
            machine("n2", "0.5.0", os("new", "lacks a")),
            machine("n3", "0.5.0", os("old", "is about another image")),
            machine("n4", "0.4.0", os("new", "was left by a rollback")),
        ];
        let mut printer = WarningPrinter::new(vec!["new".to_owned()]);
        assert_eq!(json!(printer.take_new(&machines)), json!({"lacks a": ["n1", "n2"]}));
        assert_eq!(json!(printer.take_new(&machines)), json!({}));
    }

    #[test]
    fn older_machine_is_compared_by_its_kernel_and_config() {
        let machines = [machine("n1", "0.4.0", json!({})), machine("n2", "0.5.0", json!({}))];
        let record = BuildRecord { options: vec!["--hardware=cloud".into()], ..Default::default() };
        let manifest =
            Manifest { drivers: ["xfs".into()].into(), record: Some(record), ..Default::default() };
        let modules = |_: &Machine| Some(vec!["tcp_bbr".to_owned(), "xfs".to_owned()]);
        let warnings = compare_older_machines(&machines, Some(&manifest), modules);
        assert!(warnings.values().all(|names| *names == ["n1"]), "{warnings:?}");
        let texts = Vec::from_iter(warnings.into_keys());
        assert!(texts[0].starts_with("0.4.0 does not record its build options"), "{texts:?}");
        assert_eq!(
            texts[1..],
            [
                "the image lacks module/tcp_bbr (used by machine.modules)",
                "the image was built without --hardware=metal"
            ]
        );
    }

    #[test]
    fn only_a_lasting_refusal_of_this_generation_ends_the_command() {
        let find = |check: &str, generation: i64| {
            let refusals = json!([{"check": check, "found": "a", "advice": "b"}]);
            let os = json!({"generation": generation, "phase": "Refused", "refusals": refusals});
            find_lasting_refusal(&[machine("n1", "0.5.0", os)], 3)
        };
        let expected = "n1 rejected the image, and the upgrade waits for it\n  loss: a; b";
        assert_eq!(find("loss", 3).as_deref(), Some(expected));
        assert_eq!(find("loss", 2), None);
        assert_eq!(find("quorum", 3), None);
    }
}
