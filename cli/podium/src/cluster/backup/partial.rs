//! `podium backup restore SOURCE KIND/NAME`: restores a part of a backup into a running cluster. Each volume becomes a
//! new one.

mod copier;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use podium_backup::format::Volume;
use podium_backup::wire;
use podium_restore::{Input, Selection, Selector, Source, find_key, format_key, select};
use podium_types::kind::resources;
use podium_types::{ObjectKey, table};
use serde_json::json;

use super::contents::{Backup, SEARCH_SCOPE};
use super::delivery::VolumeSender;
use super::inspect;
use super::latest::Purpose;
use super::lost::LostClaims;
use super::members::Workloads;
use super::restore::Options;
use super::source::{Hold, Storage};
use crate::cluster::object_restore::{Client, RunArgs, add_exit_code};
use crate::connect::Api;
use crate::connect::api::escaped;
use crate::{progress, secret};
use copier::VolumeCopier;

/// Restores the named objects, or the claims of lost machines. Each volume is copied under a new, random handle.
pub(super) fn run(
    storage: Storage,
    api: &Api,
    arguments: &Options,
    can_resume: bool,
) -> anyhow::Result<()> {
    let backup =
        Backup::read(storage, arguments.source.backup.as_deref(), &Purpose::restore_into(api)?)?;
    let namespace = arguments.selection.namespace.as_deref();
    let mut lost = match &arguments.lost_machine[..] {
        [] => None,
        machines => Some(LostClaims::find(api, &backup, machines, namespace)?),
    };
    let mut named = lost.as_ref().map(|lost| lost.restorable.clone()).unwrap_or_default();
    for selector in &arguments.selection.objects {
        named.push(
            find_key(backup.restorable_keys(), selector, namespace, SEARCH_SCOPE)
                .map_err(add_exit_code)?,
        );
    }
    inspect::warn_of_unknown(&backup.root, &arguments.without_volumes);
    let mut selection = select(&backup.objects, &named);
    if let Some(lost) = lost.as_mut().filter(|_| arguments.selection.empty_volumes) {
        lost.give_up_missing(api, &backup, &mut selection)?;
    }
    if !selection.objects.is_empty() {
        restore_named(api, &backup, arguments, selection, can_resume)?;
    }
    lost.map_or(Ok(()), |lost| lost.check_complete(&backup, arguments.source.argument()))
}

fn restore_named(
    api: &Api,
    backup: &Backup,
    arguments: &Options,
    mut selection: Selection,
    can_resume: bool,
) -> anyhow::Result<()> {
    let mut run = RunArgs {
        replace: arguments.run.replace || !arguments.lost_machine.is_empty(),
        ..arguments.run.clone()
    };
    let mut options = arguments.selection.to_options()?;
    let find_volume = |key: &ObjectKey| {
        backup.find_volume(key).filter(|it| !arguments.without_volumes.contains(&it.handle))
    };
    selection.saved_at = jiff::Timestamp::from_second(backup.root.taken).ok();
    if options.new_name.is_none() {
        selection.include_volumes(&backup.objects, &run.skip, |claim| find_volume(claim).is_some());
    }
    if options.new_name.is_none() && run.replace {
        retire_later_revisions(api, &mut selection)?;
    }
    run.skip.extend(check_members(
        api,
        backup,
        arguments,
        &selection,
        options.new_name.as_deref(),
    )?);
    let mut handles = BTreeMap::new();
    let mut ages = Vec::new();
    for (claim, volume) in selection.objects.keys().filter_map(|key| Some((key, find_volume(key)?)))
    {
        handles.insert(
            volume.handle.clone(),
            format!("pvc-{}", hex::encode(&secret::random()?[..16])),
        );
        let is_skipped = run.skip.iter().any(|selector| selector.matches(claim));
        if options.new_name.is_some() && !selection.is_in_copy(claim) {
            progress::note(format!(
                "podium: warning: the copy does not get the data of {0}; restore pvc/{0} or namespace/{1} with --as for that",
                claim.name, claim.namespace
            ));
        } else if !is_skipped {
            ages.push(format!("\n  {}", describe_age(claim, volume)));
        }
    }
    let name = backup.root.name();
    if !ages.is_empty() {
        progress::note(format!(
            "The backup {name} has this data, and none of the later writes:{}",
            ages.concat()
        ));
    }
    if arguments.source.backup.is_none() {
        progress::note(format!(
            "Using the latest backup. To continue after an interruption, add --backup {name}."
        ));
    }
    options.source = Source::Backup { name: name.clone(), handles };
    let sender = VolumeSender {
        api,
        reader: backup.reader(),
        runtime: &backup.runtime,
        endpoint: wire::PARTIAL_VOLUME,
        backup: name.clone(),
        can_resume,
    };
    let copier = VolumeCopier { api, sender, backup, arguments, destinations: RefCell::default() };
    let hold =
        if run.dry_run { None } else { backup.storage.hold(&backup.runtime, name.clone())? };
    let client = Client::new(api, &copier)?;
    let outcome = run.restore_objects(&client, Input::Saved(&selection), options);
    if client.has_written() && !outcome.as_ref().is_ok_and(|outcome| outcome.reserved.is_empty()) {
        Hold::keep(hold);
    }
    let outcome = outcome?;
    run.report(&outcome, json!({"backup": name, "places": *copier.destinations.borrow()}))
}

/// Warns of workloads whose members get data from different times, and returns the claims that `--only-member` skips.
fn check_members(
    api: &Api,
    backup: &Backup,
    arguments: &Options,
    selection: &Selection,
    new_name: Option<&str>,
) -> anyhow::Result<Vec<Selector>> {
    let workloads = Workloads::read(&backup.objects);
    let others = workloads.list_others(&arguments.only_member)?;
    let is_restored = |claim: &ObjectKey| {
        selection.objects.contains_key(claim)
            && !arguments.run.skip.iter().any(|selector| selector.matches(claim))
            && (new_name.is_none() || selection.is_in_copy(claim))
    };
    for warning in workloads.list_warnings(&backup.root, &others, is_restored) {
        progress::note(format!("podium: warning: {warning}"));
    }
    let mut skipped = Vec::new();
    for claim in &others {
        let namespace = &claim.namespace;
        let path = format!(
            "/api/v1/namespaces/{}/persistentvolumeclaims/{}",
            escaped(namespace),
            escaped(&claim.name)
        );
        if new_name.is_none() && api.find(&path)?.is_some() {
            anyhow::bail!(
                "--only-member: the claim {} of another member still exists in {namespace}, and would be ahead of the restored one; \
                 delete the workload and its claims first, which go to the trash",
                claim.name
            );
        }
        if selection.objects.contains_key(claim) {
            skipped.push(format_key(claim).parse()?);
        }
    }
    Ok(skipped)
}

fn retire_later_revisions(api: &Api, selection: &mut Selection) -> anyhow::Result<()> {
    for namespace in
        selection.requested.clone().iter().filter(|key| key.resource == resources::NAMESPACES)
    {
        let path = format!(
            "/api/v1/namespaces/{}/secrets?labelSelector=owner%3Dhelm",
            escaped(&namespace.name)
        );
        let mut records = api.items(&path)?;
        for record in &mut records {
            record["apiVersion"] = json!("v1");
            record["kind"] = json!("Secret");
        }
        selection.retire_later_revisions(records);
    }
    Ok(())
}

/// Says from when the data of a claim is.
pub(super) fn describe_age(claim: &ObjectKey, volume: &Volume) -> String {
    let taken = jiff::Timestamp::from_second(volume.taken).unwrap_or_default();
    let seconds = jiff::Timestamp::now().as_second().saturating_sub(volume.taken).max(0);
    let age = table::age(Duration::from_secs(seconds.unsigned_abs()));
    format!("{}/{} as of {taken}, {age} ago", claim.namespace, claim.name)
}
