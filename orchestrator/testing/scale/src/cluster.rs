//! Controls the processes of a scale test cluster: sends them commands, polls their status and waits for conditions.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_scale::usage::{self, CpuTime};
use podium_types::Step;
use podium_uplink::worker::wire::WorkerRequest;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::member::{self, MemberAddresses, MemberReport};
use crate::nodes::{self, PodCounts};
use crate::process::Process;

/// Poll interval. Each poll reads all nodes, on threads that are not measured but compete for the CPUs.
const POLL: Duration = Duration::from_millis(10);
const POLL_PER_NODE: Duration = Duration::from_micros(10);
/// The controllers count as idle after this long without a write: several times their reaction time on a busy host.
const QUIET: Duration = Duration::from_millis(300);

/// The dimensions of a test cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Size {
    pub(crate) members: usize,
    pub(crate) nodes: usize,
    /// The multiplier for timeouts and intervals (`timings.factor`).
    pub(crate) factor: u32,
}

/// A running test cluster. Dropping it kills its processes and removes their files.
pub(crate) struct Cluster {
    pub(crate) size: Size,
    /// The number of live hollow (simulated) nodes; they are those with the lowest indexes.
    pub(crate) living: usize,
    /// Public keys of all nodes.
    pub(crate) keys: Vec<Vec<u8>>,
    patience: Duration,
    hollow: Vec<Process>,
    members: Vec<Process>,
    _files: TempDir,
}

/// A snapshot of the status of all processes.
#[derive(Debug, Clone)]
pub(crate) struct ClusterSnapshot {
    pub(crate) members: Vec<MemberReport>,
    pub(crate) nodes: PodCounts,
}

/// Cumulative CPU time.
pub(crate) struct CpuUsage {
    /// The CPU time of each control-plane member.
    pub(crate) members: Vec<CpuTime>,
    /// CPU time of the hollow nodes, in milliseconds.
    pub(crate) hollow: f64,
}

impl ClusterSnapshot {
    pub(crate) fn revision(&self) -> u64 {
        self.most(|look| look.revision)
    }

    /// Returns the maximum of a value over all members.
    pub(crate) fn most<T: Ord + Default>(&self, of: impl Fn(&MemberReport) -> T) -> T {
        self.members.iter().map(of).max().unwrap_or_default()
    }

    pub(crate) fn beginnings(&self) -> usize {
        self.members.iter().map(|look| look.leadership.beginnings).sum()
    }
}

impl Cluster {
    /// Starts the members, with stores in a new directory under `folder`, and generates the nodes' keys.
    pub(crate) fn start(size: Size, folder: &Path, patience: Duration) -> anyhow::Result<Self> {
        let files = tempfile::Builder::new().prefix("podium-scale-").tempdir_in(folder);
        let files = files.with_context(|| format!("make a folder in {}", folder.display()))?;
        let (mut members, mut voters) = (Vec::new(), Vec::<MemberAddresses>::new());
        for index in 0..size.members {
            let process = Process::start(member::ROLE, patience)?;
            let folder = files.path().to_owned();
            voters.push(process.ask(&member::MemberConfig {
                index,
                factor: size.factor,
                folder,
            })?);
            members.push(process);
        }
        for process in &members {
            process.ask::<()>(&member::MemberCommand::Meet(voters.clone()))?;
        }
        members[0].ask::<()>(&member::MemberCommand::Found(voters.clone()))?;
        let (mut hollow, mut keys) = (Vec::new(), Vec::new());
        let each = nodes::CONNECTIONS_MAX / (2 * size.members).max(3);
        for first in (0..size.nodes).step_by(each) {
            let process = Process::start(nodes::ROLE, patience)?;
            keys.extend(process.ask::<Vec<Vec<u8>>>(&nodes::NodesConfig {
                nodes: first..size.nodes.min(first + each),
                machines: size.nodes + size.members,
                factor: size.factor,
                voters: voters.clone(),
            })?);
            hollow.push(process);
        }
        Ok(Self { size, living: size.nodes, keys, patience, hollow, members, _files: files })
    }

    /// Sends a command to the first member, which serves user requests.
    pub(crate) fn ask<A: DeserializeOwned>(
        &self,
        order: &member::MemberCommand,
    ) -> anyhow::Result<A> {
        self.members[0].ask(order)
    }

    pub(crate) fn lead(&self) -> anyhow::Result<()> {
        self.members.iter().try_for_each(|process| process.ask(&member::MemberCommand::Lead))
    }

    pub(crate) fn live(&self) -> anyhow::Result<()> {
        self.hollow.iter().try_for_each(|process| process.ask(&nodes::NodesCommand::Live))
    }

    /// Sends API requests as an administrator, `at_once` at a time.
    pub(crate) fn call(&self, steps: Vec<Step>, at_once: usize) -> anyhow::Result<()> {
        let calls: Option<Vec<WorkerRequest>> =
            steps.into_iter().map(WorkerRequest::call).collect();
        self.ask(&member::MemberCommand::Call(
            calls.context("a step that cannot be sent")?,
            at_once,
        ))
    }

    /// Stops the hollow nodes from index `living` on, and returns their running pod counts by Deployment.
    pub(crate) fn silence(&self) -> anyhow::Result<Vec<(String, usize)>> {
        let mut pods = Vec::new();
        for process in &self.hollow {
            pods.extend(
                process.ask::<HashMap<String, usize>>(&nodes::NodesCommand::Die(self.living))?,
            );
        }
        Ok(pods)
    }

    /// Polls all processes, with separate pod counts for these Deployments.
    pub(crate) fn look(&self, deployments: &[String]) -> anyhow::Result<ClusterSnapshot> {
        let looks = self.members.iter().map(|it| it.ask(&member::MemberCommand::Look(self.living)));
        let mut all = PodCounts { running_of: vec![0; deployments.len()], ..PodCounts::default() };
        for process in &self.hollow {
            let tally: PodCounts = process.ask(&nodes::NodesCommand::Look(deployments.to_vec()))?;
            all.bound += tally.bound;
            all.running += tally.running;
            all.running_of.iter_mut().zip(tally.running_of).for_each(|(all, some)| *all += some);
            all.wholes += tally.wholes;
            all.greetings += tally.greetings;
            all.bytes += tally.bytes;
            all.revision = all.revision.into_iter().chain(tally.revision).min();
        }
        Ok(ClusterSnapshot { members: looks.collect::<anyhow::Result<_>>()?, nodes: all })
    }

    /// Polls until a condition holds.
    pub(crate) fn until(
        &self,
        what: &str,
        mut holds: impl FnMut(&ClusterSnapshot) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let begun = Instant::now();
        loop {
            let sight = self.look(&[])?;
            if holds(&sight)? {
                return Ok(());
            }
            if begun.elapsed() > self.patience {
                bail!("waited {:?} until {what}: {sight:?}", self.patience);
            }
            std::thread::sleep(POLL.max(POLL_PER_NODE * self.size.nodes as u32));
        }
    }

    /// Waits until the controllers are idle.
    pub(crate) fn settle(&self) -> anyhow::Result<()> {
        let mut last = (0, Instant::now());
        self.until("the controllers are at rest", |sight| {
            if sight.revision() != last.0 {
                last = (sight.revision(), Instant::now());
            }
            Ok(last.1.elapsed() >= QUIET && sight.most(|look| look.leadership.is_at_rest))
        })
    }

    pub(crate) fn spent(&self) -> anyhow::Result<CpuUsage> {
        let of = |processes: &[Process]| -> anyhow::Result<Vec<CpuTime>> {
            processes.iter().map(|process| CpuTime::spent(process.id())).collect()
        };
        let hollow = of(&self.hollow)?.into_iter().map(CpuTime::total).sum();
        Ok(CpuUsage { members: of(&self.members)?, hollow })
    }

    /// Returns the current and peak RSS of the largest member.
    pub(crate) fn resident_mib(&self) -> anyhow::Result<[u64; 2]> {
        let each = self.members.iter().map(|process| usage::resident_mib(process.id()));
        Ok(each.collect::<anyhow::Result<Vec<_>>>()?.into_iter().max().unwrap_or_default())
    }
}
