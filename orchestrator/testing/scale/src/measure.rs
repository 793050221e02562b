//! Measurement of an operation's control-plane cost, from the request until the controllers are idle.

use std::time::{Duration, Instant};

use podium_scale::usage::CpuTime;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, ClusterSnapshot, CpuUsage};
use crate::member::{Latency, MemberCommand};

/// One report row. CPU time and writes are per item that the scenario counts, such as a pod.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Measurement {
    pub(crate) members: usize,
    pub(crate) nodes: usize,
    /// The scenario name, which identifies the row across runs.
    pub(crate) story: String,
    pub(crate) title: String,
    pub(crate) wall_seconds: f64,
    /// Scheduling throughput.
    pub(crate) bound_per_second: Option<f64>,
    /// Total CPU time of all members.
    pub(crate) processor: CpuTime,
    /// CPU time above the idle baseline.
    pub(crate) beyond_rest: CpuTime,
    /// CPU time of the busiest member.
    pub(crate) busiest_milliseconds: f64,
    pub(crate) hollow_milliseconds: f64,
    /// The number of store revisions, which is one per written object, excluding those of the latency probe.
    pub(crate) writes: f64,
    /// ConfigMap creation latency during the operation.
    pub(crate) latency: Option<Latency>,
    /// Final and peak RSS of the largest member.
    pub(crate) resident_mib: [u64; 2],
    /// Live nodes that were ever suspected or declared dead.
    pub(crate) doubted: usize,
    pub(crate) notes: Vec<String>,
}

/// A measurement in progress.
pub(crate) struct Stopwatch<'a> {
    cluster: &'a Cluster,
    /// The cluster status at the start.
    pub(crate) before: ClusterSnapshot,
    spent: CpuUsage,
    begun: Instant,
    is_probed: bool,
    pub(crate) figures: Measurement,
}

impl<'a> Stopwatch<'a> {
    pub(crate) fn start(cluster: &'a Cluster) -> anyhow::Result<Self> {
        let (before, spent) = (cluster.look(&[])?, cluster.spent()?);
        let (begun, figures) = (Instant::now(), Measurement::default());
        Ok(Self { cluster, before, spent, begun, is_probed: false, figures })
    }

    /// Starts a measurement with a concurrent write latency probe.
    pub(crate) fn probed(cluster: &'a Cluster) -> anyhow::Result<Self> {
        let watch = Self { is_probed: true, ..Self::start(cluster)? };
        cluster.ask::<()>(&MemberCommand::Probe)?;
        Ok(watch)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Waits until this many additional pods are bound and running. `meanwhile` sees each poll.
    pub(crate) fn await_pods(
        &mut self,
        pods: usize,
        mut meanwhile: impl FnMut(&ClusterSnapshot, Duration) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (before, begun) = (&self.before.nodes, self.begun);
        let rate = &mut self.figures.bound_per_second;
        let what = format!("{} pods have run", before.running + pods);
        self.cluster.until(&what, |sight| {
            meanwhile(sight, begun.elapsed())?;
            if sight.nodes.bound >= before.bound + pods {
                rate.get_or_insert_with(|| pods as f64 / begun.elapsed().as_secs_f64());
            }
            Ok(sight.nodes.running >= before.running + pods)
        })
    }

    /// Records the completion time. Follow-up work still counts toward the cost.
    pub(crate) fn done(&mut self) -> anyhow::Result<()> {
        self.figures.wall_seconds = self.elapsed().as_secs_f64();
        if std::mem::take(&mut self.is_probed) {
            self.figures.latency = Some(self.cluster.ask(&MemberCommand::EndProbe)?);
        }
        Ok(())
    }

    /// Finishes the measurement. `rest` is the members' idle CPU time per second.
    pub(crate) fn stop(
        self,
        title: String,
        things: f64,
        rest: CpuTime,
    ) -> anyhow::Result<Measurement> {
        let (cluster, mut figures) = (self.cluster, self.figures);
        let (spent, seconds) = (cluster.spent()?, self.begun.elapsed().as_secs_f64());
        let after = cluster.look(&[])?;
        let each = spent.members.iter().zip(&self.spent.members).map(|(now, then)| *now - *then);
        let all = each.clone().fold(CpuTime::default(), |all, one| all + one);
        let probes = figures.latency.map_or(0, |latency| latency.count as u64);
        let writes = (after.revision() - self.before.revision()).saturating_sub(probes);
        let again =
            |before: usize, after: usize, first: usize| after.saturating_sub(before.max(first));
        match again(self.before.beginnings(), after.beginnings(), 1) {
            0 => {}
            times => figures.notes.push(format!("the controllers began anew {times} times")),
        }
        match again(self.before.nodes.wholes, after.nodes.wholes, cluster.size.nodes) {
            0 => {}
            feeds => figures.notes.push(format!("{feeds} feeds began anew")),
        }
        Ok(Measurement {
            members: cluster.size.members,
            nodes: cluster.size.nodes,
            title,
            processor: all.times(1.0 / things),
            beyond_rest: (all - rest.times(seconds)).times(1.0 / things),
            busiest_milliseconds: each.map(CpuTime::total).fold(0.0, f64::max) / things,
            hollow_milliseconds: (spent.hollow - self.spent.hollow) / things,
            writes: writes as f64 / things,
            resident_mib: cluster.resident_mib()?,
            doubted: after.most(|look| look.doubted),
            ..figures
        })
    }
}
