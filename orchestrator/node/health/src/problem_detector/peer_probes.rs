//! The few machines with which this one compares its clock and tries its packets, however many there are.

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

/// Voters, which everybody has to reach; and as many of those that follow by name, so that everybody is reached by somebody.
const OF_EACH: usize = 2;
/// For an answer: more than a way around the earth takes.
const PATIENCE: Duration = Duration::from_millis(500);

/// See the module.
pub struct ProbePeers {
    name: String,
    directory: watch::Receiver<MachineDirectory>,
    /// What this machine's link claims to carry.
    mtu_bytes: watch::Receiver<u32>,
    patience: Duration,
    echo: Option<Echo>,
    ways: BTreeMap<(String, IpAddr), PathMtu>,
    limit: watch::Sender<Option<u16>>,
    skew: Skew,
}

impl ProbePeers {
    /// Of the node of this name. Answers the others from now on.
    pub fn new(
        name: String,
        token: &[u8],
        mut directory: watch::Receiver<MachineDirectory>,
        mtu_bytes: watch::Receiver<u32>,
        factor: u32,
    ) -> Self {
        let echo = Echo::open(PEER_PORT, token)
            .inspect_err(|error| tracing::warn!(%error, "clocks and MTUs are not compared"))
            .ok();
        directory.mark_changed();
        let (ways, limit, skew) = Default::default();
        let patience = PATIENCE.saturating_mul(factor);
        Self { name, directory, mtu_bytes, patience, echo, ways, limit, skew }
    }

    /// Asks all once, and goes on with those whose large packet is missing.
    pub(super) async fn look(&mut self) {
        self.choose_anew();
        let readings = self.round(|_| true).await;
        self.skew.learn(&readings);
        while self.ways.values().any(PathMtu::is_searching) {
            self.round(PathMtu::is_searching).await;
        }
        let least = self.ways.values().filter_map(PathMtu::limit).min();
        self.limit.send_if_modified(|known| std::mem::replace(known, least) != least);
    }

    /// The largest packet that reaches all, while that is less than the link claims.
    pub fn limit(&self) -> watch::Receiver<Option<u16>> {
        self.limit.subscribe()
    }

    /// What is wrong with the clock.
    pub(super) fn clock(&self) -> Option<NodeProblem> {
        self.skew.finding()
    }

    /// What is wrong with large packets.
    pub(super) fn packets(&self) -> Option<NodeProblem> {
        let limits = self.ways.iter().filter_map(|((peer, _), way)| Some((&**peer, way.limit()?)));
        vanishing(*self.mtu_bytes.borrow(), &limits.collect::<Vec<_>>())
    }

    fn choose_anew(&mut self) {
        let another_link = self.mtu_bytes.has_changed().unwrap_or(false);
        if !another_link && !self.directory.has_changed().unwrap_or(false) {
            return;
        }
        let claimed = u16::try_from(*self.mtu_bytes.borrow_and_update()).unwrap_or(u16::MAX);
        let mut before = std::mem::take(&mut self.ways);
        for peer in choose(&self.directory.borrow_and_update(), &self.name) {
            let known = before.remove(&peer).filter(|_| !another_link);
            self.ways.insert(peer, known.unwrap_or_else(|| PathMtu::new(claimed)));
        }
    }

    async fn round(&mut self, takes_part: fn(&PathMtu) -> bool) -> Vec<ClockSample> {
        let Some(echo) = &mut self.echo else { return Vec::new() };
        let ways: Vec<_> = self.ways.iter_mut().filter(|(_, way)| takes_part(way)).collect();
        let asked: Vec<_> = ways
            .iter()
            .map(|((_, address), way)| (SocketAddr::new(*address, PEER_PORT), way.sizes()))
            .collect();
        let answers = echo.ask(&asked, self.patience).await;
        let mut readings = Vec::new();
        for (((peer, _), way), answers) in ways.into_iter().zip(answers) {
            way.learn(&answers.sizes);
            if let Some((ahead_milliseconds, error_milliseconds)) = answers.clock {
                readings.push(ClockSample {
                    peer: peer.clone(),
                    ahead_milliseconds,
                    error_milliseconds,
                });
            }
        }
        readings
    }
}

/// By name and address.
fn choose(directory: &MachineDirectory, me: &str) -> Vec<(String, IpAddr)> {
    let after = directory.range::<str, _>((Excluded(me), Unbounded));
    let ring = after.chain(directory.range::<str, _>((Unbounded, Excluded(me))));
    let own = directory.get(me).map(|entry| entry.addresses.as_slice()).unwrap_or_default();
    // As the tunnels go: by the first address of a family that both have.
    let is_foreign = |it: &&IpAddr| own.iter().all(|own| own.is_ipv4() != it.is_ipv4());
    let reachable = |(name, entry): (&String, &Entry)| {
        let address = entry.addresses.iter().min_by_key(is_foreign)?;
        (!entry.key.is_empty()).then(|| (name.clone(), *address))
    };
    let voters = ring.clone().filter(|(_, entry)| entry.voter).filter_map(reachable).take(OF_EACH);
    let mut chosen: Vec<_> = voters.chain(ring.filter_map(reachable).take(OF_EACH)).collect();
    chosen.sort();
    chosen.dedup();
    chosen
}

fn vanishing(claimed: u32, limits: &[(&str, u16)]) -> Option<NodeProblem> {
    let least = limits.iter().map(|(_, limit)| *limit).min()?;
    let peers: Vec<&str> = limits.iter().map(|(peer, _)| *peer).collect();
    let message = format!(
        "its link claims an MTU of {claimed}, but packets of more than {least} bytes vanish on the way to {}",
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
    fn nobody_asks_more_than_four_and_everybody_is_asked() {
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
    fn the_peers_are_named_with_the_size_that_reaches_all() {
        assert_eq!(vanishing(1500, &[]), None);
        assert_eq!(
            vanishing(9000, &[("n1", 1500), ("n3", 1400)]).expect("a finding").message,
            "its link claims an MTU of 9000, but packets of more than 1400 bytes vanish on the way to n1 and n3"
        );
    }
}
