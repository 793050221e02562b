//! `podium undelete` and `podium trash`: list, restore and purge deleted objects.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use podium_backup::partial::{self, Objects, Selector};
use podium_client::exit::ExitReason;
use podium_types::kind::resources;
use podium_types::{ObjectKey, trash};
use serde_json::{Value, json};

use super::object_restore::{
    Client, REPEAT, RunArgs, SelectionArgs, find_key, finish, format_arguments, format_key,
};
use super::objects::{list, text};
use crate::confirm::Confirmation;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

/// Time for a deletion in progress to finish: several times a pod's default grace period.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const OFF: &str = "The trash is off. Turn it on with `podium trash retention 24h`.";
const PLACE: &str = "the trash; `podium trash list` lists it";

/// Options of `podium undelete`.
#[derive(Debug, Args)]
pub(crate) struct UndeleteArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Restore from the deletion with this ID. By default, an object's latest deletion is undone.
    #[arg(long, requires = "objects")]
    id: Option<String>,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    at: ClusterArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the deletions that `podium undelete` can undo.
    List {
        /// Show only deletions with objects in this namespace.
        #[arg(long, short)]
        namespace: Option<String>,
        #[command(flatten)]
        at: ClusterArgs,
    },
    /// Show or set how long deleted objects and volumes are kept.
    Retention {
        /// A duration such as `24h` or `7d`, or `off`. Older entries are purged, and their volumes erased.
        #[arg(value_name = "DURATION")]
        period: Option<String>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        at: ClusterArgs,
    },
    /// Destructive: permanently remove deleted objects and erase their volumes.
    Purge(PurgeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct PurgeArgs {
    /// Purge every deletion that includes this object.
    #[arg(value_name = "KIND/NAME", required_unless_present = "all", conflicts_with = "all")]
    object: Option<Selector>,
    /// Namespace of the object. Needed if several namespaces have a match.
    #[arg(long, short, conflicts_with = "all")]
    namespace: Option<String>,
    /// Purge everything.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    at: ClusterArgs,
}

/// One deletion.
struct Entry {
    id: String,
    root: ObjectKey,
    keys: Vec<ObjectKey>,
    user: String,
    time: String,
    is_partial: bool,
}

/// Returns the retention in seconds, and the entries, newest first.
fn list_entries(api: &Api) -> anyhow::Result<(u64, Vec<Entry>)> {
    let listing = api.read(trash::PATH).map_err(|error| match ExitReason::of(&error) {
        ExitReason::NotFound => error.context("the cluster has no trash before Podium 0.3.0"),
        _ => error,
    })?;
    let parse_key = |key: &Value| ObjectKey::parse(key.as_str()?);
    let parse = |entry: &Value| {
        Some(Entry {
            id: text(entry, "/id").to_owned(),
            root: parse_key(&entry["key"])?,
            keys: list(entry, "/objects").iter().map(parse_key).collect::<Option<_>>()?,
            user: text(entry, "/deletedBy").to_owned(),
            time: text(entry, "/deletedAt").to_owned(),
            is_partial: entry["partial"] == true,
        })
    };
    let entries = list(&listing, "/entries").iter().map(parse).collect::<Option<_>>();
    listing["retentionSeconds"]
        .as_u64()
        .zip(entries)
        .context("the cluster sent an invalid list of its trash")
}

pub(crate) fn undelete(dir: &Path, arguments: &UndeleteArgs) -> anyhow::Result<()> {
    let UndeleteArgs { selection, id, run, at } = arguments;
    let api = at.api(dir)?;
    if selection.objects.is_empty() {
        return print_entries(&api, selection.namespace.as_deref());
    }
    let mut entries = list_entries(&api)?.1;
    entries.retain(|entry| id.as_ref().is_none_or(|id| entry.id.starts_with(id)));
    let options = selection.resolve(&entries.iter().flat_map(|entry| &entry.keys), PLACE)?;
    let named = options.named.clone();
    let mut deletions = BTreeMap::new();
    let mut selected = Objects::new();
    let mut commands = Vec::new();
    for key in &named {
        let entry = entries
            .iter()
            .find(|entry| entry.keys.contains(key))
            .context("the entry has disappeared")?;
        let objects = read_objects(&api, &entry.id)?;
        selected.extend(partial::select(&objects, std::slice::from_ref(key)));
        commands.push(format_undelete(key, &entry.id));
        deletions.insert(&entry.id, objects);
    }
    let client = Client::new(&api, &|_, _, _| Ok(()));
    let items = run.run(&client, &selected, options)?;
    if !run.dry_run {
        for (id, objects) in &deletions {
            if finish(partial::is_undone(&client, objects, &items))? {
                api.send("DELETE", &format!("{}/{id}", trash::PATH), &Value::Null)?;
            } else {
                progress::note(format!(
                    "The deletion {id:.8} stays in the trash until it expires, because not all of it is restored."
                ));
            }
        }
    }
    // Deleting an object in the way makes that the latest deletion of its name.
    let retry = match deletions.keys().next() {
        _ if id.is_some() => REPEAT.to_owned(),
        Some(only) if deletions.len() == 1 => format!("{REPEAT} with --id {only:.8}"),
        _ => format!("run {}", commands.join(" and ")),
    };
    run.report(&items, json!({}), &named, &retry)?;
    let names_only_claims =
        named.iter().all(|key| key.resource == resources::PERSISTENT_VOLUME_CLAIMS);
    anyhow::ensure!(
        names_only_claims
            || !entries.iter().any(|entry| entry.is_partial && deletions.contains_key(&entry.id)),
        "the trash kept only the claims and volumes of this deletion, because the store was nearly full; restore the other objects from \
         their manifests or a backup"
    );
    Ok(())
}

fn format_undelete(key: &ObjectKey, id: &str) -> String {
    format!("`podium undelete {} --id {id:.8}`", format_arguments(key))
}

/// Waits until a deletion has finished, and returns its objects.
fn read_objects(api: &Api, id: &str) -> anyhow::Result<Objects> {
    let mut remaining = String::new();
    let read = || {
        let mut entry = api.read(&format!("{}/{id}", trash::PATH))?;
        text(&entry, "/waitsFor").clone_into(&mut remaining);
        Ok(entry["objects"].as_object_mut().map(std::mem::take))
    };
    let objects = progress::during("waiting for the deletion to finish", || {
        progress::until(DELETION_TIMEOUT, POLL_INTERVAL, read)
    })?;
    let objects = objects.ok_or_else(|| {
        ExitReason::Late.because(format!(
            "the deletion must finish first, but {remaining} still exists; see `podium why`"
        ))
    })?;
    objects
        .into_iter()
        .map(|(key, object)| {
            Ok((
                ObjectKey::parse(&key)
                    .with_context(|| format!("invalid key {key:?} in the trash"))?,
                object,
            ))
        })
        .collect()
}

fn print_entries(api: &Api, namespace: Option<&str>) -> anyhow::Result<()> {
    let (retention_seconds, mut entries) = list_entries(api)?;
    if let Some(namespace) = namespace {
        entries.retain(|entry| entry.keys.iter().any(|key| key.namespace == namespace));
    }
    let describe = |entry: &Entry| {
        json!({
            "id": entry.id, "namespace": entry.root.namespace, "object": format_key(&entry.root),
            "deletedBy": entry.user, "deletedAt": entry.time, "objects": entry.keys.len(), "partial": entry.is_partial,
        })
    };
    let text = match entries[..] {
        [] if retention_seconds == 0 => OFF.to_owned(),
        [] => "The trash is empty.".to_owned(),
        _ => format_entries(&entries),
    };
    output::print_result(
        &json!({"retentionSeconds": retention_seconds, "entries": entries.iter().map(describe).collect::<Value>()}),
        text,
    )
}

fn format_entries(entries: &[Entry]) -> String {
    let rows = entries.iter().map(|Entry { id, root, keys, user, time, is_partial }| {
        let claims =
            keys.iter().filter(|key| key.resource == resources::PERSISTENT_VOLUME_CLAIMS).count();
        [
            format!("{id:.8}"),
            root.namespace.clone(),
            format_key(root),
            user.clone(),
            time.clone(),
            format!("{}{}", keys.len(), if *is_partial { "(partial)" } else { "" }),
            claims.to_string(),
        ]
    });
    output::format_rows(
        ["ID", "NAMESPACE", "OBJECT", "DELETED BY", "DELETED AT", "OBJECTS", "CLAIMS"],
        rows,
    )
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::List { namespace, at } => print_entries(&at.api(dir)?, namespace.as_deref()),
        Command::Retention { period, confirmation, at } => {
            set_retention(&at.api(dir)?, period.as_deref(), *confirmation)
        }
        Command::Purge(arguments) => purge(&arguments.at.api(dir)?, arguments),
    }
}

/// Whether an entry is older than this retention.
fn is_expired(entry: &Entry, retention: Duration, now: Timestamp) -> bool {
    let Ok(deleted_at) = entry.time.parse::<Timestamp>() else { return retention.is_zero() };
    retention.is_zero() || deleted_at.checked_add(retention).is_ok_and(|expiry| expiry <= now)
}

fn set_retention(
    api: &Api,
    period: Option<&str>,
    confirmation: Confirmation,
) -> anyhow::Result<()> {
    let (mut seconds, mut entries) = list_entries(api)?;
    // The API server rejects an invalid period.
    let shorter = period
        .and_then(trash::parse_retention)
        .filter(|retention| retention.is_zero() || retention.as_secs() < seconds);
    entries.retain(|entry| {
        shorter.is_some_and(|retention| is_expired(entry, retention, Timestamp::now()))
    });
    if !entries.is_empty() {
        progress::note(format_entries(&entries));
        confirmation.warn(&[
            "this permanently removes these objects and erases their volumes".to_owned()
        ])?;
    }
    if let Some(period) = period {
        api.send(
            "PATCH",
            "/api/v1/namespaces/kube-system",
            &json!({"metadata": {"annotations": {trash::RETENTION: period}}}),
        )?;
        // The setting alone erases no volume.
        purge_entries(api, &entries)?;
        seconds = list_entries(api)?.0;
    }
    let text = match seconds {
        0 => OFF.to_owned(),
        _ => format!(
            "Deleted objects are kept for {:#}.",
            jiff::SignedDuration::from_secs(seconds.try_into()?)
        ),
    };
    output::print_result(&json!({"retentionSeconds": seconds}), text)
}

fn purge(api: &Api, arguments: &PurgeArgs) -> anyhow::Result<()> {
    let mut entries = list_entries(api)?.1;
    if let Some(selector) = &arguments.object {
        let key = find_key(
            entries.iter().flat_map(|entry| &entry.keys),
            selector,
            arguments.namespace.as_deref(),
            PLACE,
        )?;
        entries.retain(|entry| entry.keys.contains(&key));
    }
    if !entries.is_empty() {
        progress::note(format_entries(&entries));
        arguments
            .confirmation
            .require("Permanently remove these objects and erase their volumes?")?;
    }
    purge_entries(api, &entries)?;
    output::print_result(
        &json!({"purged": entries.len()}),
        format!("Purged {} deletions.", entries.len()),
    )
}

/// Purges by ID, so that a deletion made during a prompt is not purged unseen.
fn purge_entries(api: &Api, entries: &[Entry]) -> anyhow::Result<()> {
    entries.iter().try_for_each(|entry| {
        api.send("DELETE", &format!("{}/{}", trash::PATH, entry.id), &Value::Null).map(drop)
    })
}
