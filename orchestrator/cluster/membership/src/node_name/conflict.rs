//! Detection of a running peer that has this machine's name, before this machine is in a cluster.
//!
//! A name may change only while nothing depends on it. That is the case before the machine has offered to be an initial
//! member, and after a cluster has refused it. A name whose holder is not running is no conflict: a machine with a new
//! disk waits until its old Machine is deleted, and then has its old name again.

use podium_bootstrap::{BootstrapState, Hello, Hellos, MachineIdentity};
use podium_peer::Peers;

/// Returns once this machine must take another name.
pub(crate) async fn wait(peers: &Peers, own: &MachineIdentity) {
    let mut hellos = peers.heard();
    let mut refusals = peers.join_refusals();
    while peers.has_offered_to_bootstrap() || !blocks_bootstrap(own, &hellos.borrow()) {
        // `peers` has both senders, so neither wait can fail.
        tokio::select! {
            _ = hellos.changed() => {}
            _ = refusals.changed() => {
                if is_held_in_cluster(own, &hellos.borrow()) {
                    return;
                }
            }
        }
    }
}

/// Whether a peer has this machine's name, while there is no cluster to join and no member set includes this machine.
fn blocks_bootstrap(own: &MachineIdentity, hellos: &Hellos) -> bool {
    let key = own.fingerprint();
    let is_unrelated = |state: &BootstrapState| match state {
        BootstrapState::Blank { accepted } => {
            accepted.as_ref().is_none_or(|set| !set.machines.contains_key(&key))
        }
        BootstrapState::Member(_) | BootstrapState::Worker(_) => false,
    };
    hellos.values().all(|received| is_unrelated(&received.hello.standing))
        && list_same_name(own, hellos).next().is_some()
}

fn is_held_in_cluster(own: &MachineIdentity, hellos: &Hellos) -> bool {
    list_same_name(own, hellos).any(|hello| hello.standing.cluster().is_some())
}

fn list_same_name<'a>(
    own: &'a MachineIdentity,
    hellos: &'a Hellos,
) -> impl Iterator<Item = &'a Hello> {
    let peers = hellos.values().map(|received| &received.hello);
    peers.filter(|peer| peer.machine.name == own.name && peer.machine.public_key != own.public_key)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use podium_bootstrap::{ClusterId, MemberSet, ReceivedHello};

    use super::*;

    const BLANK: BootstrapState = BootstrapState::Blank { accepted: None };
    const MEMBER: BootstrapState = BootstrapState::Member(ClusterId(1));

    fn hello(key: u8, name: &str, standing: BootstrapState) -> Hello {
        let machine = MachineIdentity { member: 0, name: name.to_owned(), public_key: vec![key] };
        Hello { machine, expect: 3, standing, sees: BTreeMap::new(), choice: None }
    }

    #[test]
    fn name_changes_only_for_a_running_peer_and_while_nothing_depends_on_it() {
        let own = hello(1, "a", BLANK);
        let set = MemberSet::new(ClusterId(1), [own.machine.clone()]);
        let proposing = BootstrapState::Blank { accepted: Some(set) };
        for (peers, expected) in [
            (vec![hello(2, "b", BLANK)], (false, false)),
            (vec![hello(2, "a", BLANK)], (true, false)),
            (vec![hello(2, "a", BLANK), hello(3, "b", proposing)], (false, false)),
            (vec![hello(2, "a", BLANK), hello(3, "b", MEMBER)], (false, false)),
            (vec![hello(2, "a", MEMBER)], (false, true)),
        ] {
            let receive = |hello: &Hello| {
                (
                    hello.machine.fingerprint(),
                    ReceivedHello { hello: hello.clone(), at: Duration::ZERO },
                )
            };
            let hellos: Hellos = peers.iter().map(receive).collect();
            let found = (
                blocks_bootstrap(&own.machine, &hellos),
                is_held_in_cluster(&own.machine, &hellos),
            );
            assert_eq!(found, expected, "{peers:?}");
        }
    }
}
