//! Property test: no extreme value in any field of any served kind causes a panic, an internal error or an endless
//! loop.
//!
//! `scenarios.yaml` holds small working clusters. The schema gives the fields of each object, so a new field is covered
//! without a change here. Three passes use them:
//!
//! 1. One field at a time, through create and through an update of the running object.
//! 2. Many fields at once, from creation to deletion, because sums and products need two large operands.
//! 3. The bodies that are not stored: DeleteOptions, Eviction, Scale and TokenRequest.
//!
//! Overflow checks are on in test builds, so wrapping counts as a panic. Query parameters are covered by the API
//! server's tests.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Once};

use futures::executor::block_on;
use podium_types::resource::Verb;
use podium_types::{object, openapi};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde::Deserialize;
use serde_json::{Value, json};

#[path = "extreme_values/cluster.rs"]
mod cluster;
#[path = "extreme_values/fields.rs"]
mod fields;
#[path = "extreme_values/kubelet.rs"]
mod kubelet;

use cluster::{Cluster, Handle};
use fields::{Field, Type};

#[test]
fn extreme_field_values_cause_no_fault() {
    run(Depth::Quick);
}

mod long {
    #[test]
    fn all_extremes_and_many_combinations_cause_no_fault() {
        super::run(super::Depth::Full);
    }
}

#[test]
fn harness_reports_a_panic_even_if_tested_code_catches_it() {
    let mut faults = Faults::default();
    assert!(faults.guard("healthy", || ()));
    assert!(!faults.guard("contained", || drop(panic::catch_unwind(|| panic!("a bug")))));
    assert_eq!(faults.0.len(), 1);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    /// Tries each field alone with its highest extreme and with one other that the seed chooses.
    Quick,
    /// Tries each field alone with every extreme, and more combinations of fields.
    Full,
}

/// A small working cluster from `scenarios.yaml`, whose objects' fields are varied.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Scenario {
    context: Vec<Value>,
    subjects: Vec<Value>,
    derived: Vec<String>,
}

thread_local! {
    /// The location and message of each panic inside [`Faults::guard`]; `None` outside.
    static PANICS: RefCell<Option<Vec<(String, String)>>> = const { RefCell::new(None) };
}

/// The cases that panicked, by source location.
#[derive(Default)]
struct Faults(BTreeMap<String, Vec<String>>);

impl Faults {
    /// Runs a case and returns whether it passed. The panic hook also sees the panics that the code under test catches.
    fn guard(&mut self, name: &str, case: impl FnOnce()) -> bool {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                let location = info.location().map(ToString::to_string).unwrap_or_default();
                let message = info.payload_as_str().unwrap_or_default().to_owned();
                PANICS.with_borrow_mut(|panics| match panics {
                    Some(panics) => panics.push((location, message)),
                    None => previous(info),
                });
            }));
        });
        PANICS.set(Some(Vec::new()));
        drop(panic::catch_unwind(AssertUnwindSafe(case)));
        let Some((location, message)) = PANICS.take().into_iter().flatten().next() else {
            return true;
        };
        self.0.entry(location).or_default().push(format!("{name}: {message}"));
        false
    }
}

struct Run {
    depth: Depth,
    random: Xoshiro256PlusPlus,
    schemas: Value,
    faults: Faults,
    /// The schema definitions of the kinds that had an example.
    covered: BTreeSet<String>,
}

fn run(depth: Depth) {
    let seed =
        std::env::var("PODIUM_SEED").map_or(1, |it| it.parse().expect("PODIUM_SEED is a number"));
    let mut scenarios: BTreeMap<String, Scenario> =
        serde_saphyr::from_str(include_str!("extreme_values/scenarios.yaml"))
            .expect("valid scenarios");
    let mut plain = Cluster::start(None);
    install(&mut plain, &scenarios.remove("common").expect("the common objects").context);
    // The shipped CRDs make every copy of a cluster slower, so only the scenarios that use them get them.
    let mut with_crds = Cluster::start(Some(&plain));
    block_on(podium_api::builtin_objects::ensure(&with_crds.pipeline)).expect("the shipped CRDs");
    with_crds.settle();
    let schemas = openapi::schemas(with_crds.pipeline.resources().all().map(|it| &**it));
    let mut run = Run {
        depth,
        random: Xoshiro256PlusPlus::seed_from_u64(seed),
        schemas: serde_json::from_str(&schemas).expect("JSON"),
        faults: Faults::default(),
        covered: BTreeSet::new(),
    };
    for (name, scenario) in &scenarios {
        let needs_crds = scenario.subjects.iter().any(podium_api::builtin_objects::is_needed_by);
        run.scenario(name, scenario, if needs_crds { &with_crds } else { &plain });
    }
    run.kinds_without_example(&with_crds);
    assert!(run.faults.0.is_empty(), "PODIUM_SEED={seed}: {:#?}", run.faults.0);
}

/// Creates valid objects, and writes the status of those that have one.
fn install(cluster: &mut Cluster, objects: &[Value]) {
    for object in objects {
        let written = cluster.create(object, false).and_then(|mut created| {
            let Some(status) = object.get("status") else { return Ok(false) };
            created["status"] = status.clone();
            cluster.update(&cluster.handle(object), "status", created)
        });
        written.expect("a valid example");
        cluster.settle();
    }
}

/// The objects whose fields are varied, in every served version.
fn subjects(cluster: &Cluster, scenario: &Scenario) -> Vec<Handle> {
    let resources = cluster.pipeline.resources();
    let derived = scenario.derived.iter().filter_map(|kind| {
        let resource = resources.all().find(|it| it.kind.name == *kind).expect("a served kind");
        cluster.list(resource.storage_resource()).pop()
    });
    let versions = |object: Value| {
        let Handle { resource, name } = cluster.handle(&object);
        let same =
            resources.all().filter(move |it| it.storage_resource() == resource.storage_resource());
        same.map(move |it| Handle { resource: Arc::clone(it), name: name.clone() })
    };
    scenario.subjects.iter().cloned().chain(derived).flat_map(versions).collect()
}

/// Lets the controllers, the readers and the pod state machine act on an object that has changed.
fn observe(cluster: &mut Cluster, handle: &Handle) {
    cluster.settle();
    cluster.inspect(handle);
    if handle.resource.kind.name == "Pod"
        && let Some(pod) = cluster.get(handle, "")
    {
        kubelet::run_whole_life(&pod, cluster.pipeline.now());
    }
}

/// Deletes objects with their own grace period, and then with shorter ones.
fn delete_all(cluster: &mut Cluster, handles: &[Handle]) {
    for grace in [None, Some(1), Some(0)] {
        handles.iter().rev().for_each(|handle| cluster.delete(handle, grace));
        cluster.settle();
        handles.iter().take(1).for_each(|handle| cluster.inspect(handle));
        cluster.advance(70);
    }
}

fn with(object: &Value, field: &Field, value: &Value) -> Value {
    let mut object = object.clone();
    field.set(&mut object, value);
    object
}

impl Run {
    fn scenario(&mut self, name: &str, scenario: &Scenario, base: &Cluster) {
        let mut empty = Cluster::start(Some(base));
        install(&mut empty, &scenario.context);
        let mut running = Cluster::start(Some(&empty));
        install(&mut running, &scenario.subjects);
        running.finish_job_pods();
        running.advance(20);
        let handles = subjects(&running, scenario);
        for kind in &scenario.derived {
            let exists = handles.iter().any(|it| it.resource.kind.name == *kind);
            assert!(exists, "{name}: no controller created a {kind}");
        }
        let mut cluster = Cluster::start(Some(&running));
        for handle in &handles {
            self.covered.insert(handle.resource.kind.schema.definition().to_owned());
            self.single_fields(name, handle, (&empty, &running), &mut cluster);
        }
        for round in 0..if self.depth == Depth::Full { 12 } else { 2 } {
            let mut faults = std::mem::take(&mut self.faults);
            faults.guard(&format!("{name} combination {round}"), || {
                self.combination(scenario, &empty, round);
            });
            self.faults = faults;
        }
        for handle in &handles {
            self.faults.guard(&format!("{name} requests for {}", handle.name), || {
                requests(&running, handle);
            });
        }
    }

    fn fields(&self, handle: &Handle, example: &Value) -> Vec<Field> {
        fields::of(&self.schemas, handle.resource.kind.schema.definition(), example)
    }

    /// Splits the fields into those that are varied one at a time and those that are set together: the server
    /// overwrites the numbers in `metadata`, and validation rejects most fields that lack their siblings.
    fn partition(&self, handle: &Handle, example: &Value) -> (Vec<Field>, Vec<Field>) {
        self.fields(handle, example).into_iter().partition(|field| {
            field.has_parent && field.path.iter().rev().nth(1).is_none_or(|it| it != "metadata")
        })
    }

    /// Pass 1: varies one field at a time. `empty` is the scenario without the objects under test, and `cluster` is a
    /// working copy of `running`.
    fn single_fields(
        &mut self,
        name: &str,
        handle: &Handle,
        (empty, running): (&Cluster, &Cluster),
        cluster: &mut Cluster,
    ) {
        let kind = &handle.resource.kind.name;
        let example = running.get(handle, "").expect("the example exists");
        let (single, others) = self.partition(handle, &example);
        self.all_at_once(empty, &example, &others);
        for field in single {
            let mut values = field.ty.extremes();
            if self.depth == Depth::Quick {
                values[1..].shuffle(&mut self.random);
                values.truncate(2);
            }
            let subresource = field.subresource(kind);
            for value in values {
                let changed = with(&example, &field, &value);
                let case = format!("{name} {kind} {} = {value}", field.path.join("."));
                let passed = self.faults.guard(&case, || {
                    if subresource != "status"
                        && let Ok(created) = empty.create(&changed, true)
                        && kind == "Pod"
                    {
                        kubelet::run_whole_life(&created, empty.pipeline.now());
                    }
                    if cluster.update(handle, subresource, changed) == Ok(true) {
                        observe(cluster, handle);
                        if self.depth == Depth::Full {
                            cluster.advance(16);
                        }
                    }
                });
                if !passed || cluster.get(handle, "").is_none() {
                    *cluster = Cluster::start(Some(running));
                }
            }
            // Some changes cannot be undone, such as a larger claim or a failed Job.
            let has_ended = |it: Value| {
                kind == "Job" && it["status"]["conditions"] != example["status"]["conditions"]
            };
            if cluster.update(handle, subresource, example.clone()).is_err()
                || cluster.get(handle, "").is_none_or(has_ended)
            {
                *cluster = Cluster::start(Some(running));
            }
        }
    }

    /// Sends all of `fields` through defaulting, validation and table output, at the highest and at the lowest extreme.
    fn all_at_once(&mut self, cluster: &Cluster, example: &Value, fields: &[Field]) {
        for end in [<[Value]>::first, <[Value]>::last] {
            let mut object = example.clone();
            for field in fields {
                field.set(&mut object, end(&field.ty.extremes()).expect("an extreme"));
            }
            self.faults.guard(&format!("all fields of {}", example["kind"]), || {
                if let Err(status) = cluster.create(&object, true) {
                    assert_ne!(status.code, 400, "not decoded: {}", status.message);
                }
                drop(cluster.handle(example).resource.cells(&object, cluster.pipeline.now().wall));
            });
        }
    }

    /// Covers the decoding, validation and table output of the kinds that no scenario has.
    fn kinds_without_example(&mut self, cluster: &Cluster) {
        for resource in cluster.pipeline.resources().all() {
            let kind = &resource.kind;
            if self.covered.contains(kind.schema.definition()) || !resource.has(Verb::List) {
                continue;
            }
            let example = json!({"apiVersion": kind.api_version(), "kind": kind.name, "metadata": {"name": "example"}});
            let fields = self.fields(&cluster.handle(&example), &example);
            self.all_at_once(cluster, &example, &fields);
        }
    }

    /// Pass 2: varies many fields at once. Round 0 sets every field to the highest extreme that is accepted; later
    /// rounds choose fields and values at random.
    fn combination(&mut self, scenario: &Scenario, empty: &Cluster, round: u32) {
        let mut cluster = Cluster::start(Some(empty));
        for example in &scenario.subjects {
            let mut object = example.clone();
            for (field, values) in self.choose(&cluster.handle(example), example, round) {
                if field.path[0] != "status" {
                    let mut candidates = values.iter().map(|value| with(&object, &field, value));
                    if let Some(accepted) = candidates.find(|it| cluster.create(it, true).is_ok()) {
                        object = accepted;
                    }
                }
            }
            // An earlier subject, such as a LimitRange, may rule this one out.
            if cluster.create(&object, true).is_ok() {
                install(&mut cluster, &[object]);
            }
        }
        cluster.advance(70);
        cluster.finish_job_pods();
        let handles = subjects(&cluster, scenario);
        for handle in &handles {
            let Some(mut object) = cluster.get(handle, "") else { continue };
            for (field, values) in self.choose(handle, &object, round) {
                if field.path[0] == "status" {
                    let changed = with(&object, &field, &values[0]);
                    if cluster.update(handle, "status", changed.clone()).is_ok() {
                        object = changed;
                    }
                }
            }
            if object["spec"]["template"].is_object() {
                object::set_annotation(&mut object["spec"]["template"], "rollout", Some("next"));
                // A Job's template is immutable.
                let _ = cluster.update(handle, "", object);
            }
            observe(&mut cluster, handle);
        }
        cluster.advance(700);
        delete_all(&mut cluster, &handles);
    }

    /// The fields that a round changes, each with the values to try.
    fn choose(&mut self, handle: &Handle, example: &Value, round: u32) -> Vec<(Field, Vec<Value>)> {
        let fields = self.partition(handle, example).0.into_iter();
        let chosen = fields.filter_map(|field| {
            let mut values = field.ty.extremes();
            if round == 0 {
                values.truncate(if field.ty == Type::Int64 { 4 } else { 2 });
            } else if self.random.random_ratio(1, 3) {
                values = vec![values.choose(&mut self.random)?.clone()];
            } else {
                return None;
            }
            Some((field, values))
        });
        chosen.collect()
    }
}

/// Pass 3: sends extreme values in request bodies that are not stored, such as DeleteOptions and Eviction. Any
/// rejection is valid.
fn requests(running: &Cluster, handle: &Handle) {
    let has = |subresource| handle.resource.subresource(subresource).is_some();
    if has("scale") {
        let mut cluster = Cluster::start(Some(running));
        for replicas in Type::Int32.extremes() {
            let mut scale = cluster.get(handle, "scale").expect("a scale");
            scale["spec"]["replicas"] = replicas;
            let _ = cluster.update(handle, "scale", scale);
            observe(&mut cluster, handle);
        }
    }
    if has("token") {
        for seconds in Type::Int64.extremes() {
            let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": seconds}});
            let _ = running.create_subresource(handle, "token", &body);
        }
    }
    // Only pods have a grace period. Each request shortens that of the one before.
    for evicts in [true, false].into_iter().filter(|_| has("eviction")) {
        let mut cluster = Cluster::start(Some(running));
        for seconds in [i64::MAX, 999_999_999_999, i32::MAX.into(), i64::MIN, 0] {
            if evicts {
                let (metadata, options) =
                    (json!({"name": handle.name}), json!({"gracePeriodSeconds": seconds}));
                let body = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata, "deleteOptions": options});
                let _ = cluster.create_subresource(handle, "eviction", &body);
            } else {
                cluster.delete(handle, Some(seconds));
            }
            observe(&mut cluster, handle);
            cluster.advance(70);
        }
    }
}
