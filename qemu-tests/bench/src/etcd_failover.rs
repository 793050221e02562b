//! etcd leader failover benchmark, with the same method as the store's: each follower gets a write every 10 ms, and the result is the
//! longest gap between responses.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::process::Child;
use podium_std_ext::MutexExt as _;
use rustix::process::{Pid, Signal, kill_process};

use super::etcd::{connect, move_leader, put_one, status};
use super::grpc::Sender;

/// Kinds of leader loss: the name in the store's benchmark, and the table label.
pub(crate) const GAPS: [(&str, &str); 2] =
    [("silent", "leader failure"), ("hands-over", "leadership transfer")];

const EVERY: Duration = Duration::from_millis(10);
/// How long writes run before the leader is stopped.
const BEFORE: Duration = Duration::from_millis(300);
/// A write sent this long after the stop can only be acknowledged by a new leader.
const AFTER: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_secs(30);

/// Response time and send time of each write.
type ResponseTimes = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// Returns the write outage in milliseconds.
pub(crate) fn gap(ports: &[u16], processes: &[Child], how: &str) -> anyhow::Result<f64> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut members = Vec::new();
        for (port, process) in ports.iter().zip(processes) {
            let mut sender = connect(*port).await?;
            let (id, leader) = status(&mut sender).await?;
            members.push((id, leader, sender, process));
        }
        let at = members.iter().position(|(id, leader, ..)| id == leader);
        let (_, _, mut leader, process) = members.swap_remove(at.context("etcd has no leader")?);
        let heir = members.first().context("etcd has one member")?.0;
        let others: Vec<Sender> = members.into_iter().map(|(_, _, sender, _)| sender).collect();
        let process = Pid::from_raw(process.id().try_into()?).context("a process's id")?;
        let silent = how == "silent";
        let leave = async move {
            match silent {
                true => kill_process(process, Signal::STOP).map_err(Into::into),
                false => move_leader(&mut leader, heir).await,
            }
        };
        let gap = longest_gap(&others, leave).await;
        if silent {
            kill_process(process, Signal::CONT)?;
        }
        Ok(gap?.as_secs_f64() * 1e3)
    })
}

async fn longest_gap(
    others: &[Sender],
    leave: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> anyhow::Result<Duration> {
    let answers = ResponseTimes::default();
    let lock = || answers.lock_unpoisoned();
    let begun = Instant::now();
    let leaves = tokio::spawn(async move {
        tokio::time::sleep(BEFORE).await;
        leave.await
    });
    while !lock().iter().any(|(_, sent)| *sent > begun + BEFORE + AFTER) {
        ensure!(begun.elapsed() < LIMIT, "etcd did not elect a new leader");
        for sender in others {
            let (mut sender, answers) = (sender.clone(), Arc::clone(&answers));
            tokio::spawn(async move {
                let sent = Instant::now();
                if put_one(&mut sender, "/gap").await.is_ok() {
                    let mut answers = answers.lock_unpoisoned();
                    answers.push((Instant::now(), sent));
                }
            });
        }
        tokio::time::sleep(EVERY).await;
    }
    leaves.await??;
    let mut answers = std::mem::take(&mut *lock());
    answers.sort_unstable();
    Ok(answers.windows(2).map(|pair| pair[1].0 - pair[0].0).max().unwrap_or_default())
}
