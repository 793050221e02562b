//! Seeded sequences of writes, deletions, recreations, backups, restores, undeletes, imports, interruptions and
//! dead machines.
//!
//! Rule 1: after a success, the claims and the Secret have the requested content, and no restore starts a workload on other content.
//! Rule 2: where a restore advises `--replace`, that succeeds.
//! Rule 3: what the database last wrote to a volume stays there, behind a claim or in the trash, until an administrator purges it.

use std::collections::BTreeMap;
use std::ops::Range;

use podium_restore::trash::{self, Entry, Query};
use podium_restore::{Mark, Options, Outcome, Request, RestoreError, State, planted_bugs};
use podium_types::object;
use serde_json::{Value, json};

use crate::client::{Client, Command, Saved};
use crate::cluster::{CLAIM, CLAIMS, Cluster, EMPTY, finish};

const STEPS: u64 = 12;
const BOTH_CLAIMS: &str = "pvc/data-db-0 pvc/wal-db-0";
const SELECTORS: [&str; 5] =
    ["namespace/shop", "namespace/shop", "statefulset/db", BOTH_CLAIMS, "pvc/data-db-0"];

struct Model {
    cluster: Cluster,
    /// The last write to each volume, by handle.
    written: BTreeMap<String, u64>,
    backups: Vec<Saved>,
    source: Saved,
    last_command: Option<Command>,
    successes: usize,
}

fn run(seeds: Range<u64>) {
    let source = Saved::take(&Cluster::new(u32::MAX.into()));
    let mut successes = 0;
    for seed in seeds.clone() {
        println!("seed {seed}");
        let mut model = Model {
            cluster: Cluster::new(seed),
            written: BTreeMap::new(),
            backups: Vec::new(),
            source: source.clone(),
            last_command: None,
            successes: 0,
        };
        model.write(100);
        model.backups.push(Saved::take(&model.cluster));
        for step in 1..=STEPS {
            if model.cluster.pick(3) > 0 {
                model.write(step);
            }
            model.step();
            // Some commands meet a deletion in progress.
            if model.cluster.pick(5) > 0 {
                model.cluster.settle();
            }
            model.check_nothing_is_lost();
        }
        successes += model.successes;
    }
    println!("{successes} restores succeeded");
    assert!(successes >= seeds.count());
}

impl Model {
    fn write(&mut self, content: u64) {
        self.source.disks.values_mut().for_each(|disk| *disk = 1000 + content / 4);
        if self.cluster.is_running() {
            self.written.extend(self.cluster.write(content).map(|handle| (handle, content)));
        }
    }

    fn step(&mut self) {
        let cluster = &self.cluster;
        let claim = CLAIMS[cluster.pick(2)];
        let action = cluster.pick(26);
        println!("  action {action}");
        match action {
            0..3 => cluster.delete("Namespace", "shop"),
            3 => cluster.delete(CLAIM, claim),
            4 => [(CLAIM, claim), ("Pod", "db-0")]
                .into_iter()
                .for_each(|(kind, name)| cluster.delete(kind, name)),
            5 => [(CLAIM, claim), ("StatefulSet", "db"), ("Namespace", "shop")]
                .into_iter()
                .skip(cluster.pick(2))
                .take(1 + cluster.pick(3))
                .for_each(|(kind, name)| cluster.delete(kind, name)),
            6 => {
                for replicas in [0, 1] {
                    cluster.patch("StatefulSet", "db", &json!({"spec": {"replicas": replicas}}));
                    cluster.settle();
                }
            }
            7..10 => cluster.heal(),
            10 => drop(cluster.patch(
                "Secret",
                "login",
                &json!({"stringData": {"password": cluster.pick(1000).to_string()}}),
            )),
            11 | 12 if cluster.is_running() => self.backups.push(Saved::take(cluster)),
            13..16 => {
                let backup = self.backups[cluster.pick(self.backups.len())].clone();
                self.restore(Command::Restore(backup, SELECTORS[cluster.pick(SELECTORS.len())]));
            }
            16 | 17 => self.restore(Command::Import(self.source.clone())),
            18 | 19 => {
                self.last_command.take().into_iter().for_each(|command| self.restore(command));
            }
            20 if cluster.is_running() => self.lose_machine(),
            _ => self.use_trash(),
        }
    }

    /// Restores the claims of a dead machine, as `--lost-machine` does. Nothing may wait for that machine.
    fn lose_machine(&mut self) {
        self.cluster.lose_machine();
        self.cluster.settle();
        let earlier_namespace = self.cluster.get("Namespace", "shop");
        let starts = self.cluster.starts.borrow().len();
        let command = Command::Restore(
            self.backups[self.cluster.pick(self.backups.len())].clone(),
            BOTH_CLAIMS,
        );
        let options = Options { replace: true, ..Options::default() };
        let writes = self.cluster.pick(24);
        if !self.run_checked(&command, &options, writes).is_ok_and(|outcome| outcome.is_success()) {
            assert!(
                self.run_checked(&command, &options, usize::MAX).unwrap().is_success(),
                "rule 2: a dead machine"
            );
        }
        let requested = self.list_requested(&command);
        let expected: Vec<u64> =
            CLAIMS.iter().filter_map(|claim| requested[*claim].as_u64()).collect();
        let mut found = self.cluster.starts.borrow()[starts..].to_vec();
        // A restore cannot reserve claims in a namespace that does not exist. If a GitOps tool recreates a deleted one
        // first, that tool's pod starts on new volumes, and the restore must still replace them.
        let namespace = self.cluster.get("Namespace", "shop");
        let is_recreated_by_tool = object::uid(&namespace) != object::uid(&earlier_namespace)
            && Mark::read(&namespace).is_none();
        if is_recreated_by_tool && found.len() > 1 && found[0] == [EMPTY; 2] {
            found.remove(0);
        }
        assert!(
            found.iter().all(|contents| *contents == expected),
            "rule 1: pods started on {found:?} instead of {expected:?}"
        );
    }

    fn list_entries(&self) -> Vec<Entry> {
        finish(trash::list(&Client::new(&self.cluster, &Command::Undelete(Query::default()))))
            .unwrap()
            .entries
    }

    fn use_trash(&mut self) {
        let entries = self.list_entries();
        let Some(entry) = entries.get(self.cluster.pick(entries.len().max(1))) else { return };
        if self.cluster.pick(10) > 0 {
            return self.restore(Command::Undelete(Query {
                ids: vec![entry.id.clone()],
                ..Query::default()
            }));
        }
        self.cluster.settle();
        for claim in self.read_entry(&entry.id) {
            self.written.remove(claim["spec"]["volumeName"].as_str().unwrap_or_default());
        }
        // A claim that is still Terminating has lost its protection for later writes too.
        self.cluster.delete("Pod", "db-0");
        self.cluster.settle();
        self.cluster.send(Request::PurgeTrash(&[&entry.id]));
    }

    fn read_entry(&self, id: &str) -> Vec<Value> {
        self.cluster.send(Request::ReadTrash(&[id]))["entries"][id]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(_, object)| object.clone())
            .collect()
    }

    /// Returns the content that a command asks for, by the name of a claim or Secret. This does not use the planner.
    fn list_requested(&self, command: &Command) -> BTreeMap<String, Value> {
        let now = Saved::take(&self.cluster);
        let (saved, objects) = match command {
            Command::Undelete(query) => {
                let mut objects = self.read_entry(&query.ids[0]);
                if object::uid(&self.cluster.get("Namespace", "shop")) == query.ids[0] {
                    objects.extend(
                        now.objects
                            .values()
                            .filter(|object| object::deletion_timestamp(object).is_none())
                            .cloned(),
                    );
                }
                (&now, objects)
            }
            // One claim of the pod is never restored without the other.
            Command::Restore(saved, selector) if *selector != "namespace/shop" => (
                saved,
                saved
                    .objects
                    .values()
                    .filter(|object| CLAIMS.contains(&object::name(object)))
                    .cloned()
                    .collect(),
            ),
            Command::Restore(saved, _) | Command::Import(saved) => {
                (saved, saved.objects.values().cloned().collect())
            }
        };
        let read = |object: &Value| {
            if object["kind"] == "Secret" {
                Some(object["data"].clone())
            } else {
                saved.read(object).map(Value::from)
            }
        };
        objects
            .iter()
            .filter_map(|object| Some((object::name(object).to_owned(), read(object)?)))
            .collect()
    }

    fn restore(&mut self, command: Command) {
        let mut options = Options { replace: self.cluster.pick(3) == 0, ..Options::default() };
        let writes = if self.cluster.pick(3) == 0 { self.cluster.pick(16) } else { usize::MAX };
        let result = self.run_checked(&command, &options, writes);
        let is_advised = |outcome: &Outcome| !outcome.list_obstacles().is_empty();
        if result.as_ref().is_ok_and(is_advised) && self.cluster.pick(3) > 0 {
            options.replace = true;
            let outcome = self.run_checked(&command, &options, usize::MAX).unwrap();
            let is_available =
                !matches!(command, Command::Undelete(_) | Command::Restore(_, "pvc/data-db-0"));
            assert!(
                !is_advised(&outcome) && (outcome.is_success() || !is_available),
                "rule 2: --replace does not help"
            );
        }
        self.last_command = Some(command);
    }

    fn run_checked(
        &mut self,
        command: &Command,
        options: &Options,
        writes: usize,
    ) -> Result<Outcome, RestoreError> {
        let cluster = &self.cluster;
        let requested = self.list_requested(command);
        let earlier_set = cluster.get("StatefulSet", "db");
        let mut client = Client::new(cluster, command);
        client.writes_left.set(writes);
        client.is_racing = cluster.pick(2) == 0;
        client.is_healing = cluster.pick(3) == 0;
        let result = client.run(options);
        let summary = result.as_ref().map(|outcome| {
            outcome
                .items
                .iter()
                .map(|item| (&item.key.name, &item.state))
                .collect::<Vec<(_, &State)>>()
        });
        println!(
            "    replace {}, {writes} writes, healing {}, for {requested:?}: {summary:?}",
            options.replace, client.is_healing
        );
        assert!(
            matches!(
                result,
                Ok(_) | Err(RestoreError::Interrupted(_) | RestoreError::NotFound { .. })
            ),
            "the restore is stuck"
        );
        cluster.settle();
        let set = cluster.get("StatefulSet", "db");
        let has_started_workload = cluster.is_running()
            && Mark::read(&set).is_some()
            && object::uid(&set) != object::uid(&earlier_set);
        let is_success = result.as_ref().is_ok_and(Outcome::is_success);
        if is_success || has_started_workload {
            for (name, content) in &requested {
                let found = if name == "login" {
                    cluster.get("Secret", name)["data"].clone()
                } else {
                    json!(cluster.read(name))
                };
                assert_eq!(found, *content, "rule 1: {name} has other content");
            }
        }
        // The set may have been scaled to zero just before its namespace took it along.
        // An undelete also brings back a volume whose machine may return.
        let is_on_dead_machine = matches!(command, Command::Undelete(_))
            && CLAIMS
                .iter()
                .filter_map(|claim| cluster.find_handle(&cluster.get(CLAIM, claim)))
                .any(|it| cluster.is_lost(&it));
        if is_success && requested.len() == 3 && set["spec"]["replicas"] == 1 && !is_on_dead_machine
        {
            // The controller's backoff may be long after its claims were rejected.
            assert!(
                (0..600).any(|_| {
                    cluster.tick();
                    cluster.is_running()
                }),
                "rule 1: the database does not start"
            );
        }
        self.successes += usize::from(is_success);
        result
    }

    fn check_nothing_is_lost(&self) {
        let in_use = CLAIMS.map(|claim| self.cluster.find_handle(&self.cluster.get(CLAIM, claim)));
        let entries = self.list_entries();
        for (handle, content) in &self.written {
            let is_reachable = in_use.contains(&Some(handle.clone()))
                || entries.iter().flat_map(|entry| &entry.keys).any(|key| key.name == *handle);
            assert!(
                is_reachable && self.cluster.disks.borrow().get(handle) == Some(content),
                "rule 3: the write {content} is lost"
            );
        }
    }
}

#[test]
fn seeded_sequences_keep_the_rules() {
    let first = std::env::var("PODIUM_SEED").map_or(0, |seed| seed.parse().unwrap());
    run(first..first + 12);
}

#[test]
fn restore_replaces_the_volumes_of_a_namespace_that_a_gitops_tool_recreates_first() {
    run(977..978);
}

/// The bug breaks rule 1 when it keeps a used volume, and rule 3 when it copies over one.
#[test]
#[should_panic(expected = "rule 3")]
fn restore_that_ignores_the_origin_is_caught() {
    planted_bugs::plant(Some(planted_bugs::Bug::OriginIsIgnored));
    run(0..100);
}

#[test]
#[should_panic(expected = "rule 3")]
fn collected_claim_that_misses_the_trash_is_caught() {
    use podium_api::planted_bugs::trash::{Bug, plant};
    plant(Some(Bug::CollectedClaimIsErased));
    run(0..100);
}

#[test]
#[should_panic(expected = "rule 1")]
fn workload_on_a_recreated_claim_is_caught() {
    planted_bugs::plant(Some(planted_bugs::Bug::ExistingClaimIsAccepted));
    run(0..100);
}

mod long {
    #[test]
    fn first_thousand_sequences_keep_the_rules() {
        super::run(0..1000);
    }

    #[test]
    fn second_thousand_sequences_keep_the_rules() {
        super::run(1000..2000);
    }
}
