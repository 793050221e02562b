//! The arguments of `podium volume cp` and `podium backup cp` that name files.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use podium_client::exit::ExitReason;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Location {
    Local(PathBuf),
    Claim(ClaimPath),
}

/// `[NAMESPACE/]CLAIM:PATH` as in `kubectl cp`, or `pvc/CLAIM:PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClaimPath {
    namespace: Option<String>,
    pub(crate) claim: String,
    /// Relative to the volume's root.
    pub(crate) path: String,
}

impl FromStr for Location {
    type Err = anyhow::Error;

    /// A local name with a colon needs a leading `./`.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        if text.starts_with(['/', '.']) || !text.contains(':') {
            return parse_local(text).map(Self::Local);
        }
        text.parse().map(Self::Claim)
    }
}

pub(crate) fn parse_local(text: &str) -> anyhow::Result<PathBuf> {
    ensure!(!text.is_empty(), "the path is empty");
    ensure!(text != "-", "standard input and output are not supported; name a file");
    Ok(text.into())
}

impl FromStr for ClaimPath {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        const SYNTAX: &str = "expected CLAIM:PATH, such as data:/photos";
        let (name, path) = text.split_once(':').context(SYNTAX)?;
        let (namespace, claim) = name.split_once('/').unwrap_or(("", name));
        ensure!(!claim.is_empty() && !claim.contains('/'), SYNTAX);
        ensure!(path.split('/').all(|part| part != ".."), "the path in a claim must not have `..`");
        let is_namespace = !["", "pvc", "persistentvolumeclaim"].contains(&namespace);
        Ok(Self {
            namespace: is_namespace.then(|| namespace.to_owned()),
            claim: claim.to_owned(),
            path: path.trim_start_matches('/').to_owned(),
        })
    }
}

impl ClaimPath {
    pub(crate) fn new(claim: &str, path: &str) -> Self {
        Self { namespace: None, claim: claim.to_owned(), path: path.to_owned() }
    }

    pub(super) fn is_root(&self) -> bool {
        self.path.split('/').all(|part| ["", "."].contains(&part))
    }

    /// Returns the namespace that this argument or `--namespace` names.
    pub(crate) fn choose_namespace<'a>(
        &'a self,
        flag: Option<&'a str>,
    ) -> anyhow::Result<Option<&'a str>> {
        match (self.namespace.as_deref(), flag) {
            (Some(own), Some(flag)) if own != flag => Err(ExitReason::Usage
                .because(format!("--namespace is {flag}, but the claim is in {own}"))),
            (own, flag) => Ok(own.or(flag)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colon_names_a_claim_unless_the_path_starts_with_a_dot_or_slash() {
        let in_claim = |namespace: Option<&str>, path: &str| {
            let namespace = namespace.map(str::to_owned);
            Location::Claim(ClaimPath { namespace, claim: "data".into(), path: path.into() })
        };
        for (text, expected) in [
            ("data:", in_claim(None, "")),
            ("pvc/data:/a/b:c/", in_claim(None, "a/b:c/")),
            ("shop/data:a", in_claim(Some("shop"), "a")),
            ("./data:a", Location::Local("./data:a".into())),
            ("photos/2027", Location::Local("photos/2027".into())),
        ] {
            assert_eq!(text.parse::<Location>().unwrap(), expected);
        }
        for text in ["", ":a", "a/b/c:d", "data:../etc"] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
