//! Chooses the node's name and keeps it stable across reboots.
//!
//! A name in the machine config takes precedence. Otherwise the name follows DHCP at each start, until a cluster has
//! accepted it. From then on the machine keeps it on disk (the STATE partition): pods are bound to that name, so a later
//! DHCP change must not rename the node. A machine that shares a name from DHCP with another appends its key to the name
//! ([`conflict`]).

pub(crate) mod conflict;

use std::path::Path;

use anyhow::Context as _;
use podium_bootstrap::{BootstrapState, Fingerprint};
use podium_init::hostname;
use podium_node_common::atomic_file;

/// Name of the file in the identity directory that stores the node name.
const FILE: &str = "name";

/// The names that a machine has been given.
#[derive(Clone, Copy, Debug)]
pub struct NameSources<'a> {
    /// From the machine config.
    pub configured: Option<&'a str>,
    /// From DHCP or the hardware.
    pub discovered: &'a str,
}

/// Another machine has this machine's name. A new name is stored, which takes effect when the process restarts.
#[derive(Debug, thiserror::Error)]
#[error("another machine is also called {old}, so this one is now called {new}")]
pub struct Renamed {
    old: String,
    new: String,
}

/// Chooses the name of the machine with this key and state. The name is stored before the machine announces it, so that
/// a crash cannot separate the two.
pub(crate) fn keep(
    identity: &Path,
    sources: NameSources<'_>,
    state: &BootstrapState,
    key: Fingerprint,
) -> anyhow::Result<String> {
    let path = identity.join(FILE);
    let stored = atomic_file::read(&path).with_context(|| path.display().to_string())?;
    let stored = stored.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
    let name = choose(sources, stored.as_deref(), state, key);
    if stored.as_ref() != Some(&name) {
        store(identity, &name)?;
    }
    Ok(name)
}

/// Stores a name that only the machine with this key has.
pub(crate) fn rename(identity: &Path, old: String, key: Fingerprint) -> anyhow::Result<Renamed> {
    let new = append_key(&old, key);
    store(identity, &new)?;
    Ok(Renamed { old, new })
}

fn choose(
    sources: NameSources<'_>,
    stored: Option<&str>,
    state: &BootstrapState,
    key: Fingerprint,
) -> String {
    if let Some(configured) = sources.configured {
        return configured.to_owned();
    }
    let discovered = hostname::normalize(sources.discovered);
    let discovered = discovered.unwrap_or_else(|| hostname::FALLBACK.to_owned());
    let kept = match state {
        BootstrapState::Blank { accepted: None } => {
            stored.filter(|name| *name == append_key(&discovered, key))
        }
        // The other initial members compare the machine with its entry in the set.
        BootstrapState::Blank { accepted: Some(set) } => {
            set.machines.get(&key).map(|machine| machine.name.as_str())
        }
        BootstrapState::Member(_) | BootstrapState::Worker(_) => stored,
    };
    // Release 0.4.0 stored invalid names too. No Node can have such a name, so changing it affects no pod.
    kept.and_then(hostname::normalize).unwrap_or(discovered)
}

/// Returns the name's first label, followed by the start of the key's fingerprint.
fn append_key(name: &str, key: Fingerprint) -> String {
    let suffix = format!("-{key}");
    let first_label = name.chars().take_while(|character| *character != '.');
    let prefix: String = first_label.take(hostname::BYTES_MAX - suffix.len()).collect();
    prefix + &suffix
}

fn store(identity: &Path, name: &str) -> anyhow::Result<()> {
    let path = identity.join(FILE);
    atomic_file::replace(&path, format!("{name}\n").as_bytes())
        .with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use podium_bootstrap::{ClusterId, MachineIdentity, MemberSet};
    use podium_types::names;

    use super::*;

    const KEY: Fingerprint = Fingerprint([0xab; 32]);
    const BLANK: BootstrapState = BootstrapState::Blank { accepted: None };
    const MEMBER: BootstrapState = BootstrapState::Member(ClusterId(1));

    fn discovered(discovered: &str) -> NameSources<'_> {
        NameSources { configured: None, discovered }
    }

    #[test]
    fn name_follows_dhcp_until_it_is_accepted_and_config_overrides_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let name = |sources: NameSources<'_>, state: &BootstrapState| {
            keep(folder.path(), sources, state, KEY).expect("a name")
        };
        assert_eq!(name(discovered("podium"), &BLANK), "podium");
        assert_eq!(name(discovered("n1"), &BLANK), "n1");
        assert_eq!(name(discovered("n7"), &MEMBER), "n1");
        assert_eq!(
            name(NameSources { configured: Some("rack-1"), discovered: "n7" }, &MEMBER),
            "rack-1"
        );
        assert_eq!(name(discovered("n7"), &MEMBER), "rack-1");
    }

    #[test]
    fn invalid_or_empty_stored_name_is_replaced() {
        for (stored, expected) in [("NUC-01", "nuc-01"), ("k8s_node1", "k8s-node1"), ("", "n1")] {
            let folder = tempfile::tempdir().expect("a folder");
            store(folder.path(), stored).expect("written");
            assert_eq!(
                keep(folder.path(), discovered("n1"), &MEMBER, KEY).expect("a name"),
                expected
            );
            let file = std::fs::read_to_string(folder.path().join(FILE)).expect("read");
            assert_eq!(file.trim(), expected);
        }
    }

    #[test]
    fn new_name_is_valid_and_lasts_until_dhcp_gives_another() {
        for shared in ["podium", "host.example.com", &"a".repeat(63)] {
            let folder = tempfile::tempdir().expect("a folder");
            let name =
                |given: &str| keep(folder.path(), discovered(given), &BLANK, KEY).expect("a name");
            let Renamed { new, .. } = rename(folder.path(), name(shared), KEY).expect("renamed");
            assert!(new.ends_with("-abababab") && names::dns_label(&new).is_empty(), "{new}");
            assert_eq!(name(shared), new);
            assert_eq!(name("n1"), "n1");
        }
    }

    #[test]
    fn initial_member_keeps_its_name_in_the_accepted_set() {
        let machine = MachineIdentity { member: 1, name: "n1".to_owned(), public_key: vec![1] };
        let key = machine.fingerprint();
        let state =
            BootstrapState::Blank { accepted: Some(MemberSet::new(ClusterId(1), [machine])) };
        assert_eq!(choose(discovered("n7"), Some("n1-abababab"), &state, key), "n1");
    }
}
