//! What a node tells an administrator when nobody leads the cluster, and what it may be told then.
//!
//! `GET` on [`PATH`] gives a [`QuorumReport`]. `POST` with [`LOST_PARAMETER`] has the node go on without the machines that it names. Neither
//! needs a leader.

use serde::{Deserialize, Serialize};

/// Only administrators may use it.
pub const PATH: &str = "/podium/v1/recovery";
/// The query parameter with the names of the machines that are lost, separated by commas: all voters that do not answer.
pub const LOST_PARAMETER: &str = "lost";

/// How a voter finds the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct QuorumReport {
    /// Who says so.
    pub node: String,
    /// Who leads, if anybody does.
    pub leader: Option<String>,
    /// Since when nobody does, as `2026-11-21T10:34:26Z`.
    pub since: Option<String>,
    /// The voters that are there, this one among them.
    pub here: Vec<String>,
    /// Those that do not answer.
    pub missing: Vec<String>,
    /// Whoever of those that are there has the latest state, if it is not this one.
    pub ahead: Option<String>,
    /// The last revision that this one has.
    pub revision: u64,
}

impl QuorumReport {
    /// Why this machine must not go on without those that do not answer; nothing if it may.
    pub fn obstacle(&self) -> Option<String> {
        let Self { node, leader, since, here, missing, ahead, .. } = self;
        if let Some(leader) = leader {
            return Some(format!("{leader} leads the cluster: there is nothing to recover"));
        }
        if since.is_none() {
            return Some(format!("{node} has yet to find out whether anybody leads; ask again"));
        }
        if here.len() > missing.len() {
            let here = here.join(", ");
            return Some(format!(
                "{here} are there and can elect a leader; their consoles say what they wait for"
            ));
        }
        ahead.as_ref().map(|ahead| {
            format!("{ahead} has a later state than {node}: recover with that one (--endpoint)")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_goes_on_while_the_cluster_can_or_another_has_more() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let lost = QuorumReport {
            node: "n1".to_owned(),
            since: Some("2026-11-21T10:34:26Z".to_owned()),
            here: names(&["n1"]),
            missing: names(&["n2", "n3"]),
            ..QuorumReport::default()
        };
        assert_eq!(lost.obstacle(), None);
        let but = |change: fn(&mut QuorumReport)| {
            let mut survey = lost.clone();
            change(&mut survey);
            survey.obstacle().unwrap_or_default()
        };
        assert!(but(|it| it.leader = Some("n2".to_owned())).starts_with("n2 leads"));
        assert!(but(|it| it.since = None).contains("ask again"));
        assert!(but(|it| it.here.push(it.missing.remove(0))).starts_with("n1, n2 are there"));
        assert!(but(|it| it.ahead = Some("n3".to_owned())).starts_with("n3 has a later state"));
        // Half of four is no majority.
        assert_eq!(but(|it| it.here.push("n4".to_owned())), "");
    }

    #[test]
    fn recovery_survey_format_matches_its_fixtures() {
        podium_formats::Format::new("recovery-survey", 1).json::<QuorumReport>("survey").check();
    }
}
