//! `podium recover`: most of those who keep the cluster's state are lost, and one of them goes on.
//!
//! Asks that one first, and says what is known: who is missing, and what may be. Nothing happens before the lost are named.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_init::recovery::{LOST_PARAMETER, PATH, QuorumReport};
use serde_json::{Value, json};

use crate::connect::ClusterArgs;
use crate::{output, progress};

/// A node begins anew in seconds. One in an emulator that has much to do takes longer.
const PATIENCE: Duration = Duration::from_secs(300);
/// Between two questions whether it has.
const PAUSE: Duration = Duration::from_millis(500);

/// Where the survivor is, and who is lost.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: ClusterArgs,
    /// Comma-separated names of all unreachable voters. If omitted, they are only listed.
    #[arg(long, value_delimiter = ',')]
    lost: Vec<String>,
}

/// Says how the cluster stands, or has it go on.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.at.api(dir)?;
    let found = survey(api.read(PATH)?)?;
    if let Some(obstacle) = found.obstacle() {
        bail!(obstacle);
    }
    if options.lost.is_empty() {
        return output::tell(&json!(found), known(&found) + &advice(&found));
    }
    progress::note(known(&found));
    let path = format!("{PATH}?{LOST_PARAMETER}={}", options.lost.join(","));
    // Behind one address there may be several machines.
    let survivor = survey(api.send("POST", &path, &Value::Null)?)?.node;
    let begun = Instant::now();
    // It may be on its way up.
    let leader = || api.read(PATH).and_then(survey).ok().and_then(|now| now.leader);
    let what = format!("{survivor} goes on without {}", options.lost.join(", "));
    progress::during(&what, || {
        progress::until(PATIENCE, PAUSE, || Ok(leader().filter(|leader| *leader == survivor)))
    })?
    .ok_or_else(|| {
        ExitReason::Late.because(format!("{survivor} does not lead yet; its console says why"))
    })?;
    let seconds = begun.elapsed().as_secs_f64();
    let words = format!("The cluster takes writes again, after {seconds:.0} s.");
    output::tell(&json!({"leader": survivor, "lost": options.lost}), words)
}

fn survey(said: Value) -> anyhow::Result<QuorumReport> {
    serde_json::from_value(said).context("what the node says of the cluster")
}

fn known(survey: &QuorumReport) -> String {
    let QuorumReport { here, missing, since, revision, node, .. } = survey;
    let since = since.as_deref().unwrap_or("a moment ago");
    format!(
        "\
there      {}
missing    {}
no leader  since {since}, or longer if {node} was switched on then: nothing can be written

{node} has everything up to revision {revision}. Without the missing, what they took behind that is lost: at most what was being written
when they failed, or all that they took without {node} if it was cut off or off before they were.
",
        here.join(", "),
        missing.join(", "),
    )
}

fn advice(survey: &QuorumReport) -> String {
    let missing = survey.missing.join(",");
    format!(
        "
If they can be repaired, repair them: the cluster goes on by itself when more than half are there. If they are lost, go on without:

    podium recover --lost {missing}

Make sure that they are off, or can reach {node}: where they run and cannot hear of it, they go on as the old cluster. They can come back
at any time, as new machines: what only they have is deleted then.
",
        node = survey.node,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_missing_what_may_be_and_the_next_command_are_said() {
        let survey = QuorumReport {
            node: "n1".to_owned(),
            since: Some("2026-11-21T10:34:26Z".to_owned()),
            here: vec!["n1".to_owned()],
            missing: vec!["n2".to_owned(), "n3".to_owned()],
            revision: 4711,
            ..QuorumReport::default()
        };
        let said = known(&survey) + &advice(&survey);
        for words in [
            "missing    n2, n3\n",
            "since 2026-11-21T10:34:26Z,",
            "revision 4711",
            "\n    podium recover --lost n2,n3\n",
        ] {
            assert!(said.contains(words), "{words:?} in {said}");
        }
    }
}
