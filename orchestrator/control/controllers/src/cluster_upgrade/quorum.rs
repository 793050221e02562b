//! Whether the store can do without a voter for as long as that takes to boot.

/// Whether a machine may go down. `voters` are all who vote, and whether each serves. Whoever does not vote can always be spared; a
/// voter only if all others serve, so that one may still fail while it is away.
///
/// # Errors
/// Who is missing, in words that follow "quorum: ".
pub fn can_spare(name: &str, voters: &[(String, bool)]) -> Result<(), String> {
    if voters.iter().all(|(voter, _)| voter != name) {
        return Ok(());
    }
    let missing = voters.iter().filter(|(voter, serves)| voter != name && !serves);
    let missing: Vec<&str> = missing.map(|(voter, _)| voter.as_str()).collect();
    match missing.as_slice() {
        [] => Ok(()),
        [one] => Err(format!("{one} votes too, and does not serve now")),
        several => Err(format!("{} vote too, and do not serve now", several.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::can_spare;

    #[test]
    fn voter_is_spared_only_if_all_others_serve() {
        let voters = |serving: [bool; 3]| -> Vec<(String, bool)> {
            ["n1", "n2", "n3"].map(str::to_owned).into_iter().zip(serving).collect()
        };
        assert_eq!(can_spare("n1", &voters([true; 3])), Ok(()));
        assert_eq!(can_spare("n1", &voters([false, true, true])), Ok(()), "it is away already");
        let one = "n2 votes too, and does not serve now".to_owned();
        assert_eq!(can_spare("n1", &voters([true, false, true])), Err(one));
        let two = "n2, n3 vote too, and do not serve now".to_owned();
        assert_eq!(can_spare("n1", &voters([true, false, false])), Err(two));
        assert_eq!(can_spare("n4", &voters([false; 3])), Ok(()), "a worker");
        assert_eq!(can_spare("n1", &[("n1".to_owned(), true)]), Ok(()), "there is no other way");
    }
}
