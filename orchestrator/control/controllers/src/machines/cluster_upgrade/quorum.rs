//! Quorum check before a voter reboots.

use podium_types::problem::UpgradeWait;

/// Checks whether a machine may go down. `voters` lists every voter and whether it is healthy. A non-voter always may;
/// a voter only if all other voters are healthy, which leaves a margin for a failure while it is down.
///
/// # Errors
/// Names the unavailable voters, in text that follows "quorum: ".
pub fn check_quorum_without(name: &str, voters: &[(String, bool)]) -> Result<(), String> {
    if voters.iter().all(|(voter, _)| voter != name) {
        return Ok(());
    }
    let missing = voters.iter().filter(|(voter, is_healthy)| voter != name && !is_healthy);
    let missing: Vec<&str> = missing.map(|(voter, _)| voter.as_str()).collect();
    let detail = &match missing.as_slice() {
        [] => return Ok(()),
        [one] => format!("the voter {one} is unavailable"),
        several => format!("the voters {} are unavailable", several.join(", ")),
    };
    Err(UpgradeWait::Quorum { detail }.to_string())
}

#[cfg(test)]
mod tests {
    use super::check_quorum_without;

    #[test]
    fn voter_may_reboot_only_if_all_other_voters_are_healthy() {
        let voters = |serving: [bool; 3]| -> Vec<(String, bool)> {
            ["n1", "n2", "n3"].map(str::to_owned).into_iter().zip(serving).collect()
        };
        assert_eq!(check_quorum_without("n1", &voters([true; 3])), Ok(()));
        assert_eq!(
            check_quorum_without("n1", &voters([false, true, true])),
            Ok(()),
            "it is away already"
        );
        let one = "quorum is at risk, because the voter n2 is unavailable".to_owned();
        assert_eq!(check_quorum_without("n1", &voters([true, false, true])), Err(one));
        let two = "quorum is at risk, because the voters n2, n3 are unavailable".to_owned();
        assert_eq!(check_quorum_without("n1", &voters([true, false, false])), Err(two));
        assert_eq!(check_quorum_without("n4", &voters([false; 3])), Ok(()), "a worker");
        assert_eq!(
            check_quorum_without("n1", &[("n1".to_owned(), true)]),
            Ok(()),
            "there is no other way"
        );
    }
}
