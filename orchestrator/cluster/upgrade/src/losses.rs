//! Comparison of the running image with another one: the modules, firmware, runtimes and kernel parameters that a
//! reboot into it would lose; pure.

use std::collections::BTreeSet;

use podium_init::os_image::{BuildRecord, Manifest, parameter_name};
use podium_types::kinds::podium::os::LossKind;

use crate::usage::Usage;

/// The most names in one list of a warning, which is part of the Machine's status. The cloud image lacks hundreds of
/// the bare-metal image's modules.
const NAMES_MAX: usize = 40;
/// The boot phase that loads the config's modules and sets their sysctls.
const TUNING_PHASE: &str = "tuning";
/// The kernel parameter with the modules that the kernel refuses to load.
const BLACKLIST_PARAMETER: &str = "module_blacklist";

/// A part of the running image that another image lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    kind: LossKind,
    /// A module, a firmware's driver, a runtime's handler or a parameter's name.
    subject: String,
    /// The firmware files, the lost parameter, or the parameter that blacklists the module. Otherwise empty.
    details: Vec<String>,
    /// A description of what depends on it, if anything does.
    user: Option<String>,
}

impl Loss {
    /// The name that accepts the loss, such as `module/tcp_bbr`.
    pub(crate) fn name(&self) -> String {
        self.kind.qualify(&self.subject)
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.user.is_some()
    }

    pub(crate) fn describe(&self) -> String {
        let files = (!self.details.is_empty()).then(|| abbreviate(&self.details));
        let user = self.user.as_ref().map(|user| format!("used by {user}"));
        let notes: Vec<String> = files.into_iter().chain(user).collect();
        match notes.is_empty() {
            true => self.name(),
            false => format!("{} ({})", self.name(), notes.join("; ")),
        }
    }
}

/// Lists what `next` lacks of `running`. Only modules are compared unless both images have a build record.
pub(crate) fn find(running: &Manifest, next: &Manifest, usage: &Usage) -> Vec<Loss> {
    let mut losses = find_modules(running, next, usage);
    if let (Some(running), Some(next)) = (&running.record, &next.record) {
        losses.extend(find_firmware(running, next, usage));
        losses.extend(running.runtimes.difference(&next.runtimes).map(|handler| Loss {
            kind: LossKind::Runtime,
            subject: handler.clone(),
            details: Vec::new(),
            user: usage.runtimes.get(handler).cloned(),
        }));
        losses.extend(find_parameters(running, next));
    }
    losses
}

fn find_modules(running: &Manifest, next: &Manifest, usage: &Usage) -> Vec<Loss> {
    let to_loss = |name: &String| Loss {
        kind: LossKind::Module,
        subject: name.clone(),
        details: find_blacklisting_parameter(next, name).into_iter().cloned().collect(),
        user: usage.modules.get(name).cloned(),
    };
    list_loadable_modules(running).difference(&list_loadable_modules(next)).map(to_loss).collect()
}

fn list_loadable_modules(manifest: &Manifest) -> BTreeSet<String> {
    // The kernel treats dashes and underscores in module names as equal.
    let names = manifest.drivers.iter().map(|name| name.replace('-', "_"));
    names.filter(|name| find_blacklisting_parameter(manifest, name).is_none()).collect()
}

/// Returns the kernel parameter that blacklists `module`. The kernel keeps only the last such parameter, and compares
/// its entries exactly with the module's name, which has underscores.
fn find_blacklisting_parameter<'a>(manifest: &'a Manifest, module: &str) -> Option<&'a String> {
    let parameters = &manifest.record.as_ref()?.parameters;
    let parameter = parameters.iter().rfind(|text| parameter_name(text) == BLACKLIST_PARAMETER)?;
    let (_, blacklist) = parameter.split_once('=')?;
    blacklist.split(',').any(|name| name == module).then_some(parameter)
}

/// The kernel does not report which files a driver has loaded, so all those of a driver in use count as used. The
/// exception is a driver that also gains files, as it does when a new kernel requests new versions.
fn find_firmware(running: &BuildRecord, next: &BuildRecord, usage: &Usage) -> Vec<Loss> {
    let compare = |(driver, files): (&String, &BTreeSet<String>)| {
        let (lost, is_replaced) = match next.firmware.get(driver) {
            None => (files.iter().cloned().collect(), false),
            // An empty list stands for files that are not listed.
            Some(next_files) if next_files.is_empty() || files.is_subset(next_files) => {
                return None;
            }
            Some(next_files) => {
                (files.difference(next_files).cloned().collect(), !next_files.is_subset(files))
            }
        };
        let user = usage.modules.get(driver).filter(|_| !is_replaced).cloned();
        Some(Loss { kind: LossKind::Firmware, subject: driver.clone(), details: lost, user })
    };
    running.firmware.iter().filter_map(compare).collect()
}

/// A parameter that gets another value is not lost. A name may occur several times, as `hugepagesz` does.
fn find_parameters(running: &BuildRecord, next: &BuildRecord) -> Vec<Loss> {
    let select = |record: &BuildRecord, name: &str| -> Vec<String> {
        record.parameters.iter().filter(|text| parameter_name(text) == name).cloned().collect()
    };
    let compare = |name: String| {
        let (mut lost, kept) = (select(running, &name), select(next, &name));
        if kept.len() >= lost.len() {
            return None;
        }
        lost.retain(|text| !kept.contains(text));
        let user = Some("the running kernel".to_owned());
        let loss = Loss { kind: LossKind::Parameter, subject: name, details: lost, user };
        (!loss.details.is_empty()).then_some(loss)
    };
    let names: BTreeSet<String> =
        running.parameters.iter().map(|text| parameter_name(text)).collect();
    names.into_iter().filter_map(compare).collect()
}

/// Describes all differences that matter before a reboot into `next`, whether or not the preflight checks refuse them.
pub(crate) fn list_warnings(running: &Manifest, next: &Manifest, usage: &Usage) -> Vec<String> {
    let losses = find(running, next, usage);
    let (used, unused): (Vec<&Loss>, Vec<&Loss>) = losses.iter().partition(|loss| loss.is_in_use());
    let mut warnings: Vec<String> =
        used.iter().map(|loss| format!("the image lacks {}", loss.describe())).collect();
    // Each kind has its own list, so that many modules do not hide a runtime.
    for losses in unused.chunk_by(|first, second| first.kind == second.kind) {
        let names: Vec<String> = losses.iter().map(|loss| loss.describe()).collect();
        warnings.push(format!("the image lacks, with no known use: {}", abbreviate(&names)));
    }
    let Some(record) = &running.record else { return warnings };
    match &next.record {
        Some(next_record) => {
            let mut dropped = record.options.clone();
            dropped.retain(|option| !next_record.options.contains(option));
            if !dropped.is_empty() {
                warnings.push(format!("the image was built without {}", abbreviate(&dropped)));
            }
            if let (None, Some(port)) = (find_serial_console(record), find_serial_console(next_record)) {
                warnings.push(format!("the image moves the serial console from the default port to {port}"));
            }
        }
        None => warnings.push(format!(
            "{} does not record its firmware, runtimes and kernel parameters, so they are not compared; \
             the running image was built with {}",
            next.version,
            abbreviate(&record.options)
        )),
    }
    warnings
}

/// Returns the value of `--serial-console`. The default port is not recorded, so its loss is no lost parameter.
fn find_serial_console(record: &BuildRecord) -> Option<&str> {
    record.options.iter().find_map(|option| option.strip_prefix("--serial-console="))
}

/// Returns the boot phases that may fail on the next image: those that have `failed` on the running one, those that
/// are `accepted` by name, and the one that an accepted loss of a module breaks.
pub(crate) fn list_tolerated_phases(
    failed: impl IntoIterator<Item = String>,
    losses: &[Loss],
    accepted: &[String],
) -> BTreeSet<String> {
    let mut phases: BTreeSet<String> = failed.into_iter().collect();
    let named = accepted.iter().filter_map(|name| LossKind::split(name));
    phases.extend(named.filter(|(kind, _)| *kind == LossKind::Phase).map(|(_, name)| name.into()));
    let is_accepted_module =
        |loss: &Loss| loss.kind == LossKind::Module && accepted.contains(&loss.name());
    if losses.iter().any(is_accepted_module) {
        phases.insert(TUNING_PHASE.to_owned());
    }
    phases
}

fn abbreviate(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        Some(_) | None => names.join(", "),
    }
}

#[cfg(test)]
mod tests;
