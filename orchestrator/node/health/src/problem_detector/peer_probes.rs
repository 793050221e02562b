//! Probes a few other machines to detect clock skew and path MTU problems. The number of probed machines does not grow
//! with the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use podium_init::config::PEER_PORT;
use podium_uplink::machine_directory::{Entry, MachineDirectory};
use tokio::sync::watch;

use super::NodeProblem;
use super::clock_skew::{ClockSample, Skew};
use super::echo::Echo;
use super::path_mtu::PathMtu;

/// Number of peers probed from each of two groups: the voters, which every node must reach, and the next nodes in name
/// order, so that every node is probed.
const PEERS_PER_GROUP: usize = 2;
/// Reply timeout, longer than a round trip around the world.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Probes peers for clock skew and path MTU.
pub struct ProbePeers {
    name: String,
    directory: watch::Receiver<MachineDirectory>,
    /// The MTU of this machine's interface.
    mtu_bytes: watch::Receiver<u32>,
    reply_timeout: Duration,
    echo: Option<Echo>,
    paths: BTreeMap<(String, IpAddr), PathMtu>,
    limit: watch::Sender<Option<u16>>,
    skew: Skew,
}

impl ProbePeers {
    /// Creates the prober for the named node and starts responding to peers' probes.
    pub fn new(
        name: String,
        token: &[u8],
        mut directory: watch::Receiver<MachineDirectory>,
        mtu_bytes: watch::Receiver<u32>,
        factor: u32,
    ) -> Self {
        let echo = Echo::open(PEER_PORT, token)
            .inspect_err(|error| tracing::warn!(%error, "cannot open the echo socket; clock skew and MTU checks are disabled"))
            .ok();
        directory.mark_changed();
        let reply_timeout = REPLY_TIMEOUT.saturating_mul(factor);
        Self {
            name,
            directory,
            mtu_bytes,
            reply_timeout,
            echo,
            paths: BTreeMap::new(),
            limit: watch::Sender::default(),
            skew: Skew::default(),
        }
    }

    /// Probes all selected peers once, then searches the path MTU where the large packet was lost.
    pub(super) async fn probe(&mut self) {
        self.reselect_peers();
        let samples = self.probe_round(|_| true).await;
        self.skew.observe(&samples);
        while self.paths.values().any(PathMtu::is_searching) {
            self.probe_round(PathMtu::is_searching).await;
        }
        let smallest = self.paths.values().filter_map(PathMtu::limit).min();
        self.limit.send_if_modified(|published| std::mem::replace(published, smallest) != smallest);
    }

    /// The lowest path MTU, if lower than the interface MTU.
    pub fn limit(&self) -> watch::Receiver<Option<u16>> {
        self.limit.subscribe()
    }

    /// The clock skew problem, if any.
    pub(super) fn clock_problem(&self) -> Option<NodeProblem> {
        self.skew.problem()
    }

    /// The MTU problem, if any.
    pub(super) fn mtu_problem(&self) -> Option<NodeProblem> {
        let limits =
            self.paths.iter().filter_map(|((peer, _), path)| Some((&**peer, path.limit()?)));
        mtu_problem(*self.mtu_bytes.borrow(), &limits.collect::<Vec<_>>())
    }

    /// Chooses the peers again if the machine list or the link MTU has changed. A peer that stays keeps its path MTU
    /// search, unless the link MTU changed.
    fn reselect_peers(&mut self) {
        let has_mtu_changed = self.mtu_bytes.has_changed().unwrap_or(false);
        if !has_mtu_changed && !self.directory.has_changed().unwrap_or(false) {
            return;
        }
        let link_mtu = u16::try_from(*self.mtu_bytes.borrow_and_update()).unwrap_or(u16::MAX);
        let mut previous = std::mem::take(&mut self.paths);
        if has_mtu_changed {
            previous.clear();
        }
        for peer in choose(&self.directory.borrow_and_update(), &self.name) {
            let path = previous.remove(&peer).unwrap_or_else(|| PathMtu::new(link_mtu));
            self.paths.insert(peer, path);
        }
    }

    /// Probes the paths that take part once, updates their MTU search, and returns the clock samples.
    async fn probe_round(&mut self, takes_part: fn(&PathMtu) -> bool) -> Vec<ClockSample> {
        let Some(echo) = &mut self.echo else { return Vec::new() };
        let paths: Vec<_> = self.paths.iter_mut().filter(|(_, path)| takes_part(path)).collect();
        let targets: Vec<_> = paths
            .iter()
            .map(|((_, address), path)| (SocketAddr::new(*address, PEER_PORT), path.sizes()))
            .collect();
        let results = echo.probe(&targets, self.reply_timeout).await;
        let mut samples = Vec::new();
        for (((peer, _), path), results) in paths.into_iter().zip(results) {
            path.observe(&results.sizes);
            if let Some((ahead_milliseconds, error_milliseconds)) = results.clock {
                samples.push(ClockSample {
                    peer: peer.clone(),
                    ahead_milliseconds,
                    error_milliseconds,
                });
            }
        }
        samples
    }
}

/// Selects the names and addresses of the peers to probe: the next [`PEERS_PER_GROUP`] voters and the next as many
/// machines of any role, in name order after `me`, wrapping around. Machines without a key or an address are skipped.
fn choose(directory: &MachineDirectory, me: &str) -> Vec<(String, IpAddr)> {
    let after = directory.range::<str, _>((Excluded(me), Unbounded));
    let ring = after.chain(directory.range::<str, _>((Unbounded, Excluded(me))));
    let own_addresses =
        directory.get(me).map(|entry| entry.addresses.as_slice()).unwrap_or_default();
    // Like the overlay tunnels, use the first address of a shared IP family.
    let is_other_family =
        |address: &&IpAddr| own_addresses.iter().all(|own| own.is_ipv4() != address.is_ipv4());
    let reachable = |(name, entry): (&String, &Entry)| {
        let address = entry.addresses.iter().min_by_key(is_other_family)?;
        (!entry.key.is_empty()).then(|| (name.clone(), *address))
    };
    let voters =
        ring.clone().filter(|(_, entry)| entry.voter).filter_map(reachable).take(PEERS_PER_GROUP);
    let mut chosen: Vec<_> =
        voters.chain(ring.filter_map(reachable).take(PEERS_PER_GROUP)).collect();
    chosen.sort();
    chosen.dedup();
    chosen
}

fn mtu_problem(link_mtu: u32, limits: &[(&str, u16)]) -> Option<NodeProblem> {
    let smallest = limits.iter().map(|(_, limit)| *limit).min()?;
    let peers: Vec<&str> = limits.iter().map(|(peer, _)| *peer).collect();
    let message = format!(
        "its link claims an MTU of {link_mtu}, but packets of more than {smallest} bytes vanish on the way to {}",
        peers.join(" and ")
    );
    Some(NodeProblem { condition: "MTUTooLarge", reason: "LargePacketsVanish", message })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(machines: u8) -> MachineDirectory {
        let entry = |number| Entry {
            key: vec![number],
            addresses: vec![IpAddr::from([10, 0, 0, number])],
            voter: number <= 3,
        };
        (1..=machines).map(|number| (format!("n{number}"), entry(number))).collect()
    }

    #[test]
    fn each_node_probes_at_most_four_peers_and_all_are_probed() {
        let names = |directory: &MachineDirectory, me: &str| -> Vec<String> {
            choose(directory, me).into_iter().map(|(name, _)| name).collect()
        };
        assert!(names(&directory(1), "n1").is_empty());
        assert_eq!(names(&directory(3), "n2"), ["n1", "n3"]);
        assert_eq!(names(&directory(9), "n5"), ["n1", "n2", "n6", "n7"]);
        let many = directory(200);
        let all: Vec<_> = many.keys().map(|me| names(&many, me)).collect();
        assert!(all.iter().all(|asked| asked.len() <= 4));
        assert!(many.keys().all(|name| all.iter().any(|asked| asked.contains(name))));
    }

    #[test]
    fn mtu_problem_lists_peers_and_lowest_path_mtu() {
        assert_eq!(mtu_problem(1500, &[]), None);
        assert_eq!(
            mtu_problem(9000, &[("n1", 1500), ("n3", 1400)]).expect("a finding").message,
            "its link claims an MTU of 9000, but packets of more than 1400 bytes vanish on the way to n1 and n3"
        );
    }
}
