//! The part that `podium undelete`, `podium backup restore KIND/NAME` and `podium cluster import` share: shows the plan, asks, restores and reports.

mod client;
mod conflicts;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use futures::FutureExt as _;
use podium_backup::partial::{
    self, Item, Objects, Options, Origin, RestoreError, Selector, State, VolumePlan,
};
use podium_client::exit::ExitReason;
use podium_types::{ObjectKey, kinds};
use serde_json::{Value, json};

use crate::confirm::Confirmation;
use crate::{output, progress};
pub(super) use client::Client;

/// The usual way to continue once the objects in the way are deleted.
pub(super) const REPEAT: &str = "repeat the command";
/// How long server errors are retried. A restored webhook or conversion server needs this time to start.
const RETRY_TIME: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct SelectionArgs {
    /// Objects to restore, such as `namespace/shop` or `pvc/data`, with their contents and dependents.
    #[arg(id = "objects", value_name = "KIND/NAME")]
    pub(super) objects: Vec<Selector>,
    /// Namespace of the objects. Needed if several namespaces have a match.
    #[arg(long, short)]
    pub(super) namespace: Option<String>,
    /// Restore one object or namespace under this name.
    #[arg(long = "as", value_name = "NAME", requires = "objects")]
    new_name: Option<String>,
    /// Give a claim whose data is not available a new, empty volume.
    #[arg(long, requires = "objects")]
    empty_volumes: bool,
}

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// Leave out these objects.
    #[arg(long, value_name = "KIND/NAME", value_delimiter = ',')]
    pub(super) skip: Vec<Selector>,
    /// Start no pods and suspend CronJobs until `podium cluster resume`.
    #[arg(long)]
    pub(super) paused: bool,
    /// Show what would be created, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl SelectionArgs {
    /// Finds the named objects among `keys`. `place` says where those are, for error messages.
    pub(super) fn resolve<'a>(
        &self,
        keys: &(impl Iterator<Item = &'a ObjectKey> + Clone),
        place: &str,
    ) -> anyhow::Result<Options> {
        if self.new_name.is_some() && self.objects.len() > 1 {
            return Err(ExitReason::Usage.because("--as takes a single object"));
        }
        let named = self
            .objects
            .iter()
            .map(|selector| find_key(keys.clone(), selector, self.namespace.as_deref(), place));
        Ok(Options {
            named: named.collect::<anyhow::Result<_>>()?,
            new_name: self.new_name.clone(),
            empty_volumes: self.empty_volumes,
            ..Options::default()
        })
    }
}

pub(super) fn find_key<'a>(
    keys: impl Iterator<Item = &'a ObjectKey>,
    selector: &Selector,
    namespace: Option<&str>,
    place: &str,
) -> anyhow::Result<ObjectKey> {
    let mut matches = keys.filter(|key| {
        selector.matches(key)
            && (key.namespace.is_empty() || namespace.is_none_or(|name| key.namespace == name))
    });
    let first = matches.next().ok_or_else(|| {
        ExitReason::NotFound.because(format!("there is no {selector} in {place}"))
    })?;
    match matches.find(|other| *other != first) {
        Some(other) => Err(ExitReason::Usage.because(format!("{selector} matches both {first} and {other}: pass --namespace, or add the API group to the kind"))),
        None => Ok(first.clone()),
    }
}

/// Formats a key as the `KIND/NAME` that selects it.
pub(super) fn format_key(key: &ObjectKey) -> String {
    let kind = kinds::stored(&key.resource).map_or_else(
        || key.resource.to_string(),
        |resource| resource.kind.name.to_ascii_lowercase(),
    );
    format!("{kind}/{}", key.name)
}

/// Formats a key as `KIND/NAME -n NAMESPACE`.
pub(super) fn format_arguments(key: &ObjectKey) -> String {
    match key.namespace.as_str() {
        "" => format_key(key),
        namespace => format!("{} -n {namespace}", format_key(key)),
    }
}

impl RunArgs {
    /// Restores the objects, and returns their final states, or the plan of a dry run.
    pub(super) fn run(
        &self,
        client: &Client<'_>,
        saved: &Objects,
        options: Options,
    ) -> anyhow::Result<Vec<Item>> {
        let options = Options { paused: self.paused, ..options };
        let mut items = progress::during("comparing with the cluster", || {
            finish(partial::plan(client, saved, &options))
        })?;
        for selector in &self.skip {
            let mut skipped =
                items.iter_mut().filter(|item| selector.matches(&item.key)).peekable();
            skipped
                .peek()
                .with_context(|| format!("--skip {selector} matches none of the objects"))?;
            skipped.for_each(|item| item.state = State::Excluded);
        }
        let earlier = items.iter().filter(|item| item.state == State::Restored).count();
        if earlier > 0 {
            progress::note(format!(
                "podium: warning: an earlier run restored {earlier} of these objects; changes made to them or their volumes since then are not undone"
            ));
        }
        let count = items.iter().filter(|item| item.is_pending()).count();
        if self.dry_run || count == 0 {
            return Ok(items);
        }
        progress::note(format_table(items.iter()));
        self.confirmation.require(&format!("Create {count} objects?"))?;
        let result =
            progress::during("creating the objects", || execute_with_retries(client, &mut items));
        result.context("not all objects were created; run the same command again to continue")?;
        Ok(items)
    }

    /// Prints the result with additional JSON fields, and then fails if an object did, or if requested data is not in place.
    /// `retry` tells the user how to continue after deleting the objects in the way.
    pub(super) fn report(
        &self,
        items: &[Item],
        mut result: Value,
        named: &[ObjectKey],
        retry: &str,
    ) -> anyhow::Result<()> {
        let rows = items.iter().map(describe);
        result["objects"] = rows.map(|[namespace, object, state, detail]| json!({"namespace": namespace, "object": object, "state": state, "detail": detail})).collect();
        let restored = items.iter().filter(|item| item.state == State::Restored).count();
        let mut text = if restored < items.len() {
            format_table(items.iter().filter(|item| item.state != State::Restored))
        } else {
            String::new()
        };
        if !self.dry_run {
            text += &format!("Restored {restored} of {} objects.", items.len());
            text += if self.paused {
                " Their workloads are paused until `podium cluster resume`."
            } else {
                ""
            };
        }
        output::print_result(&result, text)?;
        conflicts::check(items, named, retry)?;
        for item in items.iter().filter(|item| named.contains(&item.key)) {
            if let State::Skipped(reason) = item.state {
                anyhow::bail!("{} was not restored: {reason}", format_key(&item.key));
            }
        }
        let failed = items.iter().filter(|item| matches!(item.state, State::Failed(_))).count();
        anyhow::ensure!(
            failed == 0,
            "{failed} objects cannot be restored; fix the causes and run the command again, or pass --skip"
        );
        Ok(())
    }
}

fn execute_with_retries(client: &Client<'_>, items: &mut [Item]) -> anyhow::Result<()> {
    let is_transient = |item: &Item| {
        matches!(
            item.state,
            State::Failed(RestoreError::Rejected { code: 409 | 429 | 500..=504, .. })
        )
    };
    finish(partial::execute(client, items))?;
    let started = Instant::now();
    while items.iter().any(is_transient) && started.elapsed() < RETRY_TIME {
        std::thread::sleep(RETRY_DELAY);
        let repeated = items.iter_mut().filter(|item| {
            is_transient(item) || matches!(item.state, State::Failed(RestoreError::Blocked(_)))
        });
        repeated.for_each(|item| item.state = State::Planned);
        finish(partial::execute(client, items))?;
    }
    Ok(())
}

/// Runs a future that uses only [`Client`], whose requests block.
pub(super) fn finish<T>(
    future: impl Future<Output = Result<T, RestoreError>>,
) -> anyhow::Result<T> {
    Ok(future.now_or_never().context("a blocking request did not complete")??)
}

fn describe(item: &Item) -> [String; 4] {
    let (state, detail) = match (&item.state, &item.volume) {
        (State::Planned | State::Created, VolumePlan::None)
            if item.object["kind"] == "PersistentVolumeClaim" =>
        {
            ("create", "with a new volume".to_owned())
        }
        (State::Planned | State::Created, VolumePlan::None) => ("create", String::new()),
        (State::Planned, VolumePlan::Copy) => ("create", "with a new volume".to_owned()),
        (State::Created, VolumePlan::Copy) => {
            ("create", "by finishing or verifying an earlier copy".to_owned())
        }
        (State::Planned | State::Created, VolumePlan::Rebind(_)) => {
            ("create", "with its retained volume".to_owned())
        }
        (State::Planned | State::Created, VolumePlan::Create(_)) => {
            ("create", "with its data".to_owned())
        }
        (State::Restored, _) => ("restored", String::new()),
        (State::Exists { origin, .. }, _) => ("exists", describe_existing(origin.as_ref())),
        (State::Excluded, _) => ("skipped", "--skip".to_owned()),
        (State::Skipped(reason), _) => ("skipped", (*reason).to_owned()),
        (State::Failed(error), _) => ("failed", error.to_string()),
    };
    let key = item.new_key();
    [key.namespace.clone(), format_key(&key), state.to_owned(), detail]
}

fn describe_existing(origin: Option<&Origin>) -> String {
    let source = match origin {
        None => return "left unchanged".to_owned(),
        Some(Origin::Trash) => "an earlier undelete",
        Some(Origin::Backup { name }) => &format!("the backup {name}"),
        Some(Origin::Import { .. }) => "an earlier import",
        Some(Origin::Unknown) => "a restore of an unknown version",
    };
    format!("left unchanged; it came from {source}")
}

fn format_table<'a>(items: impl Iterator<Item = &'a Item>) -> String {
    output::format_rows(["NAMESPACE", "OBJECT", "ACTION", "DETAIL"], items.map(describe))
}
