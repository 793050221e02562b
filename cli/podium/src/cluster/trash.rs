//! `podium undelete` and `podium trash`: list, restore and purge deleted objects.

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use podium_client::exit::ExitReason;
use podium_restore::trash::{Entry, Listing, PLACE as SEARCH_SCOPE, Query};
use podium_restore::{Input, Selector, find_key, format_key};
use podium_types::trash;
use serde_json::{Value, json};

use super::logs::times::parse_since;
use super::object_restore::{Client, NoData, RunArgs, SelectionArgs, add_exit_code, finish};
use crate::confirm::Confirmation;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

const OFF: &str = "The trash is off. Turn it on with `podium trash retention 24h`.";

/// Options of `podium undelete`.
#[derive(Debug, Args)]
pub(crate) struct UndeleteArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Undo the deletions with these IDs. By default, an object's latest deletion is undone.
    #[arg(long, value_delimiter = ',', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    id: Vec<String>,
    /// Undo the deletions since a time such as `2027-03-01T12:00:00Z`, or within a period such as `10m`.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Timestamp>,
    /// Undo the deletions up to this time.
    #[arg(long, value_name = "TIME", value_parser = parse_since, hide_short_help = true)]
    until: Option<Timestamp>,
    /// Undo the deletions of this user.
    #[arg(long, value_name = "USER")]
    deleted_by: Option<String>,
    /// Undo the uninstall of this Helm release.
    #[arg(long, value_name = "NAME", conflicts_with = "objects")]
    helm_release: Option<String>,
    /// Undo all deletions, or all in --namespace.
    #[arg(long, conflicts_with = "objects")]
    all: bool,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the deletions that `podium undelete` can undo.
    List {
        /// Show only deletions with objects in this namespace.
        #[arg(long, short)]
        namespace: Option<String>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Show or set how long deleted objects and volumes are kept.
    Retention {
        /// A duration such as `24h` or `7d`, or `off`. Older entries are purged, and their volumes erased.
        #[arg(value_name = "DURATION")]
        period: Option<String>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        cluster: ClusterArgs,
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
    cluster: ClusterArgs,
}

fn list_entries(api: &Api) -> anyhow::Result<Listing> {
    finish(podium_restore::trash::list(&Client::new(api, &NoData)?))
}

/// Restores the selected deletions. If nothing is selected, it lists the trash.
pub(crate) fn undelete(dir: &Path, arguments: &UndeleteArgs) -> anyhow::Result<()> {
    let UndeleteArgs { selection, id, since, until, deleted_by, helm_release, all, run, cluster } =
        arguments;
    let api = cluster.api(dir)?;
    let has_filter = *all
        || !id.is_empty()
        || since.or(*until).is_some()
        || deleted_by.is_some()
        || helm_release.is_some();
    if selection.objects.is_empty() && !has_filter {
        if run.replace || selection.empty_volumes {
            return Err(ExitReason::Usage.because(
                "name the objects to restore, or select deletions with --id, --since or --all",
            ));
        }
        return print_entries(&api, selection.namespace.as_deref());
    }
    if let Some(since) = since {
        progress::note(format!(
            "To select the same deletions in a later run, pass --since {since:.0}."
        ));
    }
    let query = Query {
        objects: selection.objects.clone(),
        namespace: selection.namespace.clone(),
        ids: id.iter().map(|id| id.to_ascii_lowercase()).collect(),
        user: deleted_by.clone(),
        since: *since,
        until: *until,
        release: helm_release.clone(),
    };
    let client = Client::new(&api, &NoData)?;
    let outcome = run.restore_objects(&client, Input::Trash(&query), selection.to_options()?)?;
    run.report(&outcome, json!({}))
}

/// Prints the deletions in the trash, or those with objects in one namespace.
fn print_entries(api: &Api, namespace: Option<&str>) -> anyhow::Result<()> {
    let Listing { retention_seconds, mut entries } = list_entries(api)?;
    if let Some(namespace) = namespace {
        entries.retain(|entry| entry.keys.iter().any(|key| key.namespace == namespace));
    }
    let describe = |entry: &Entry| {
        json!({
            "id": entry.id, "namespace": entry.root.namespace, "object": format_key(&entry.root),
            "deletedBy": entry.user, "deletedAt": entry.time, "objects": entry.keys.len(), "partial": entry.is_partial, "replaced": entry.is_replaced,
            "temporary": entry.is_temporary,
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
    let rows = entries.iter().map(|entry| {
        let Entry { id, root, keys, user, time, is_partial, is_replaced, is_temporary } = entry;
        [
            format!("{id:.8}"),
            root.namespace.clone(),
            format_key(root),
            user.clone(),
            time.to_string(),
            format!(
                "{}{}{}{}",
                keys.len(),
                if *is_partial { "(partial)" } else { "" },
                if *is_replaced { "(replaced)" } else { "" },
                if *is_temporary { "(temporary)" } else { "" }
            ),
            entry.list_claims().count().to_string(),
        ]
    });
    output::format_rows(
        ["ID", "NAMESPACE", "OBJECT", "DELETED BY", "DELETED AT", "OBJECTS", "CLAIMS"],
        rows,
    )
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::List { namespace, cluster } => {
            print_entries(&cluster.api(dir)?, namespace.as_deref())
        }
        Command::Retention { period, confirmation, cluster } => {
            set_retention(&cluster.api(dir)?, period.as_deref(), *confirmation)
        }
        Command::Purge(arguments) => purge(&arguments.cluster.api(dir)?, arguments),
    }
}

/// Whether an entry is older than this retention.
fn is_expired(entry: &Entry, retention: Duration, now: Timestamp) -> bool {
    retention.is_zero() || entry.time.checked_add(retention).is_ok_and(|expiry| expiry <= now)
}

/// Prints the retention, after setting it if `period` is given. A shorter one first shows the entries that it purges.
fn set_retention(
    api: &Api,
    period: Option<&str>,
    confirmation: Confirmation,
) -> anyhow::Result<()> {
    let Listing { retention_seconds: mut seconds, entries } = list_entries(api)?;
    // The API server rejects an invalid period.
    let expiring: Vec<Entry> = match period.and_then(trash::parse_retention) {
        Some(retention) if retention.is_zero() || retention.as_secs() < seconds => entries
            .into_iter()
            .filter(|entry| is_expired(entry, retention, Timestamp::now()))
            .collect(),
        _ => Vec::new(),
    };
    if !expiring.is_empty() {
        progress::note(format_entries(&expiring));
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
        purge_entries(api, &expiring)?;
        seconds = list_entries(api)?.retention_seconds;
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

/// Permanently removes all deletions, or those that include one object, after confirmation.
fn purge(api: &Api, arguments: &PurgeArgs) -> anyhow::Result<()> {
    let mut entries = list_entries(api)?.entries;
    if let Some(selector) = &arguments.object {
        let key = find_key(
            entries.iter().flat_map(|entry| &entry.keys),
            selector,
            arguments.namespace.as_deref(),
            SEARCH_SCOPE,
        )
        .map_err(add_exit_code)?;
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
    let ids: Vec<&str> = entries.iter().map(|entry| entry.id.as_str()).collect();
    finish(podium_restore::trash::purge(&Client::new(api, &NoData)?, &ids))
}
