use std::time::Duration;

use jiff::SignedDuration;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Propagation};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

/// The test clock's starting minute since the epoch. The clock starts 20 seconds into it.
const BEGINNING: i64 = 28_333_333;

fn every_minute(spec: Value) -> (Cluster, ObjectKey) {
    let mut cluster = cluster(1);
    let cron = json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "tick", "namespace": "default"},
        "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": objects::job("")["spec"]}},
    });
    let cron = cluster.make_with(cron, spec);
    (cluster, cron)
}

/// Advances by `minutes` and returns the scheduled minutes that have a Job.
fn after(cluster: &mut Cluster, minutes: u64) -> Vec<i64> {
    cluster.settle_for(Duration::from_secs(60 * minutes));
    let minute = |name: String| name["tick-".len()..].parse::<i64>().expect("a minute") - BEGINNING;
    cluster.names(&resources::JOBS).into_iter().map(minute).collect()
}

fn finish_all(cluster: &mut Cluster) {
    cluster.active().iter().for_each(|pod| cluster.exit(pod, 0));
}

#[test]
fn cron_job_follows_concurrency_policy() {
    let cases: [(&str, &[i64], &[i64]); 3] =
        [("Allow", &[1, 2, 3, 4], &[2, 3, 4]), ("Forbid", &[1], &[1, 4]), ("Replace", &[4], &[4])];
    for (policy, running, then) in cases {
        let (mut cluster, cron) = every_minute(json!({"concurrencyPolicy": policy}));
        assert_eq!(after(&mut cluster, 4), running, "{policy}");
        assert_eq!(cluster.status(&cron)["active"].as_array().map(Vec::len), Some(running.len()));
        finish_all(&mut cluster);
        assert_eq!(after(&mut cluster, 0), then, "{policy}");
        assert!(cluster.status(&cron)["lastSuccessfulTime"].is_string());
        assert_at_rest(&cluster);
    }
}

#[test]
fn resumed_cron_job_runs_last_missed_time_within_deadline() {
    for (deadline, runs, missed) in [(30, &[5, 6][..], 0), (10, &[6], 1)] {
        let (mut cluster, cron) =
            every_minute(json!({"suspend": true, "startingDeadlineSeconds": deadline}));
        assert!(after(&mut cluster, 5).is_empty());
        cluster.respec(&cron, json!({"suspend": false}));
        assert_eq!(after(&mut cluster, 1), runs);
        assert_eq!(cluster.event_messages("MissSchedule").len(), missed);
    }
}

#[test]
fn clock_jumps_neither_stall_cron_job_nor_repeat_runs() {
    let (mut cluster, _) = every_minute(json!({"successfulJobsHistoryLimit": 0}));
    let jumps: [(i64, &[i64]); 5] = [
        (0, &[1, 2]),
        (1000, &[1002, 1003, 1004]),
        (-1003, &[3]),
        (1000, &[1005]),
        (-2005, &[-999, -998]),
    ];
    for (minutes, runs) in jumps {
        cluster.api.clock().set_forward(SignedDuration::from_mins(minutes));
        assert_eq!(after(&mut cluster, 2), runs, "after a jump of {minutes}");
        finish_all(&mut cluster);
        cluster.settle();
    }
}

#[test]
fn cron_job_runs_once_despite_failover_and_job_deletion() {
    for calls in 1..8 {
        let (mut cluster, _) = every_minute(json!({}));
        cluster.pass(Duration::from_secs(60));
        for _ in 0..calls {
            cluster.advance();
        }
        let had_run = !cluster.active().is_empty();
        for (job, _) in cluster.api.list(&resources::JOBS) {
            cluster.delete(&job, Propagation::Background);
        }
        cluster.lead("");
        let runs = usize::from(had_run) + after(&mut cluster, 0).len();
        assert!(runs <= 1, "after {calls} calls");
    }
}
