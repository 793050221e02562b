//! Checks that concern all machines together: config drift, config patches, operations and refused joins.

use std::collections::BTreeMap;

use podium_remedy::remedy;
use podium_types::kind::resources;
use podium_types::kinds::podium::machine::JOIN_REFUSED;
use podium_types::kinds::podium::machine::is_expelled;
use podium_types::kinds::podium::machine_config_patch::{PROGRESS, PatchProgress, selects};
use podium_types::kinds::podium::machine_operation::{MachineOperationStatus, OperationPhase};
use podium_types::namespace::SYSTEM;
use podium_types::object;
use podium_types::problem::UpgradeWait;
use podium_views::Event;
use serde_json::Value;

use crate::Reason;
use crate::cluster::explain_member_wait;
use crate::namespace::ObjectCache;
use crate::objects::{Machine, into_view};
use crate::trouble::{Finding, ObjectRef, Trouble, quote, shell_safe};

/// Workers act on these shared settings too. Only voters read the others.
const WORKER_SETTINGS: [&str; 6] = [
    "cluster.cloudProvider",
    "cluster.overlay",
    "cluster.podCIDR",
    "cluster.serviceCIDR",
    "cluster.upgradeKeys",
    "imageSignatures",
];
/// The Event is renewed every minute while a machine keeps trying.
const REFUSAL_SECONDS: i64 = 180;

/// The names of the machines that have each value of a setting.
type MachinesByValue = BTreeMap<String, Vec<String>>;

/// Lists refused joins, unfinished operations, unapplied config patches, and shared settings that differ.
pub(crate) fn check_all(cache: &ObjectCache<'_>) -> Vec<Trouble> {
    let patches: Vec<Value> = cache.objects(&resources::MACHINE_CONFIG_PATCHES, None).collect();
    let mut troubles = find_refusals(cache);
    let operations = cache.objects(&resources::MACHINE_OPERATIONS, None);
    troubles.extend(operations.filter_map(|operation| check_operation(&operation)));
    let mut settings = BTreeMap::<String, MachinesByValue>::new();
    let machines =
        cache.objects(&resources::MACHINES, None).filter(|machine| !is_expelled(machine));
    for machine in machines.map(Machine::from) {
        let name = machine.name();
        for (field, value) in
            machine.status.shared_settings.iter().filter_map(|setting| setting.split_once('='))
        {
            if machine.is_voter() || WORKER_SETTINGS.contains(&field) {
                let values = settings.entry(field.to_owned()).or_default();
                values.entry(value.to_owned()).or_default().push(name.to_owned());
            }
        }
        if let Some(finding) = check_patches(cache, &machine.json, &patches) {
            let summary = format!("Machine {name} does not have the cluster's config");
            troubles.push(finding.into_trouble(&ObjectRef::new("Machine", "", name), &summary));
        }
    }
    let differing = settings.iter().filter(|(_, values)| values.len() > 1);
    troubles.extend(differing.map(|(field, values)| describe_disagreement(field, values)));
    troubles
}

/// Lists the values of a shared setting with their machines, the rarest first.
fn describe_disagreement(field: &str, values: &MachinesByValue) -> Trouble {
    let mut groups: Vec<_> = values.iter().collect();
    groups.sort_by_key(|(_, names)| names.len());
    let groups: Vec<String> =
        groups.iter().map(|(value, names)| format!("{value} on {}", names.join(", "))).collect();
    let finding = Finding::new(
        Reason::ConfigDrift,
        format!("it is {}", quote(&groups.join("; "))),
        "Set one value with `podium machine patch --all -f FILE`",
    );
    let subject = ObjectRef::new("Cluster", "", &shell_safe(&field.to_ascii_lowercase()));
    finding.into_trouble(&subject, &format!("The machines disagree on {}", shell_safe(field)))
}

/// Reports a running MachineOperation. It is a warning if the operation is blocked.
fn check_operation(operation: &Value) -> Option<Trouble> {
    let name = object::name(operation);
    // An operation has no status until its controller has seen it.
    let status: MachineOperationStatus =
        serde_json::from_value(operation["status"].clone()).ok()?;
    if status.phase != OperationPhase::Running {
        return None;
    }
    let message = quote(&status.message);
    let cancel =
        remedy!("cancel with `kubectl delete machineoperation {name}`", name = shell_safe(name));
    let wait = UpgradeWait::find(&status.message);
    let is_immovable = matches!(wait, Some(UpgradeWait::Immovable { .. }));
    let finding = if is_immovable && operation["spec"]["stopInPlace"] != true {
        let next = remedy!(
            "Unless an operator releases the pod, {cancel}, and repeat the command with --stop-in-place",
            cancel
        );
        Finding::new(Reason::MachineOperation, message, next)
    } else if let Some(finding) =
        explain_member_wait(&status.message, Reason::MachineOperation, operation)
    {
        finding
    } else if status.blocked_since.is_some() {
        Finding::new(
            Reason::MachineOperation,
            message,
            remedy!("Remove the obstacle, or {cancel}", cancel),
        )
    } else {
        Finding::waiting(Reason::MachineOperation, message)
    };
    Some(finding.into_trouble(
        &ObjectRef::new("MachineOperation", "", name),
        &format!("MachineOperation {name} has not finished"),
    ))
}

/// Reports a machine that lacks a MachineConfigPatch that selects it, or whose patched fields have changed since.
fn check_patches(cache: &ObjectCache<'_>, machine: &Value, patches: &[Value]) -> Option<Finding> {
    if patches.is_empty() {
        return None;
    }
    let name = object::name(machine);
    let retry = remedy!(
        "`kubectl annotate machine {name} {PROGRESS}-` applies its patches again",
        name,
        PROGRESS
    );
    let Ok(progress) = PatchProgress::read(machine) else {
        return Some(Finding::new(
            Reason::ConfigDrift,
            format!("its annotation {PROGRESS} is invalid"),
            retry,
        ));
    };
    let node = cache.get(resources::NODES, "", name)?;
    let pending = patches.iter().find(|patch| {
        selects(patch, &node) && !progress.applied.iter().any(|uid| uid == object::uid(patch))
    });
    match (pending.map(object::name), progress.failure) {
        (Some(patch), Some(failure)) => Some(Finding::new(
            Reason::ConfigDrift,
            format!("{patch} failed: {}", quote(&failure)),
            remedy!("Fix the cause, or delete the MachineConfigPatch; {retry}", retry),
        )),
        (Some(patch), None) => Some(Finding::waiting(
            Reason::ConfigDrift,
            format!(
                "it gets {patch} once it is Ready, unless that patch has failed on another machine"
            ),
        )),
        (None, _) if progress.drift.is_empty() => None,
        (None, _) => Some(Finding::new(
            Reason::ConfigDrift,
            format!(
                "these fields were changed after it was patched: {}",
                quote(&progress.drift.join(", "))
            ),
            remedy!(
                "Keep the change with `podium machine patch {name} -f FILE`; otherwise, {retry}",
                name,
                retry
            ),
        )),
    }
}

/// Lists the machines that have recently been refused when they tried to join.
fn find_refusals(cache: &ObjectCache<'_>) -> Vec<Trouble> {
    cache
        .summaries(&resources::EVENTS, Some(SYSTEM))
        .filter(|event| event.name().starts_with(JOIN_REFUSED))
        .map(|event| into_view::<Event>(event.parse_full()))
        .filter(|event| cache.is_within(REFUSAL_SECONDS, event.last_timestamp.get()))
        .map(|event| describe_refusal(cache, &event))
        .collect()
}

fn describe_refusal(cache: &ObjectCache<'_>, event: &Event) -> Trouble {
    let name = shell_safe(&event.involved_object.name);
    let next = if cache.get(resources::MACHINES, "", &event.involved_object.name).is_some() {
        remedy!(
            "Correct its name or token; if it is a reinstalled {name}, run `podium machine replace {name} --reinstall`",
            name
        )
    } else {
        "If it is still refused in a minute, correct its name, or install it with a new token: \
         `podium token create --config worker.yaml` prints its config, and `--max-role voter` lets it vote".into()
    };
    let finding = Finding::new(Reason::JoinRefused, quote(&event.message), next)
        .since(event.first_timestamp.get());
    let trouble = finding.into_trouble(
        &ObjectRef::new("Machine", "", &name),
        &format!("A machine named {name} cannot join"),
    );
    Trouble { name: format!("{}:join", trouble.name), ..trouble }
}
