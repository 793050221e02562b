//! Tests of PriorityClasses, LimitRanges, ResourceQuotas and PodDisruptionBudgets.

use std::sync::Arc;
use std::thread;

use futures::future::BoxFuture;
use podium_api::Pipeline;
use podium_api::admission::{AdmissionChain, AdmissionRequest, ValidatingPlugin};
use podium_api::host_traits::SystemIds;
use podium_api::pipeline::WriteResult;

use super::*;

const SOME: &str = "100m";

/// Returns a pod with an optional CPU request.
fn pod_with(name: &str, cpu: Option<&str>) -> Value {
    let mut pod = pod(name);
    if let Some(cpu) = cpu {
        let resources = json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        pod["spec"]["containers"][0]["resources"] = resources;
    }
    pod
}

fn quota(hard: &Value) -> Value {
    json!({"metadata": {"name": "q", "namespace": "default"}, "spec": {"hard": hard}})
}

async fn used(world: &Fixture) -> Value {
    let key = ObjectKey::new(resources::RESOURCE_QUOTAS, "default", "q");
    world.get(&key).await.expect("a quota")["status"]["used"].clone()
}

#[test]
fn pods_have_the_priority_of_their_class_or_of_the_default_one() {
    block_on(async {
        let world = Fixture::new().await;
        let class = |name: &str, value: i32| json!({"metadata": {"name": name}, "value": value, "globalDefault": true});
        let priority = async |name: &str, class: Option<&str>| {
            let mut wanted = pod(name);
            if let Some(class) = class {
                wanted["spec"]["priorityClassName"] = json!(class);
            }
            let made = world.create(resources::PODS, wanted).await?;
            let spec = &made.object["spec"];
            Ok::<_, Status>((spec["priority"].clone(), spec["priorityClassName"].clone()))
        };
        assert_eq!(priority("a", None).await.expect("created"), (json!(0), Value::Null));
        world.create(resources::PRIORITY_CLASSES, class("usual", 7)).await.expect("created");
        assert_eq!(priority("b", None).await.expect("created"), (json!(7), json!("usual")));
        let critical = priority("c", Some("system-node-critical")).await.expect("created");
        assert_eq!(critical.0, json!(2_000_001_000));
        let (code, _, why) = error_of(priority("d", Some("none")).await);
        assert_eq!(code, 403);
        assert!(why.ends_with("no PriorityClass with name none was found"), "{why}");
        let second = world.create(resources::PRIORITY_CLASSES, class("other", 8)).await;
        assert!(error_of(second).2.contains("usual is already marked as default"));
    });
}

#[test]
fn limit_range_defaults_containers_and_rejects_violations() {
    block_on(async {
        let world = Fixture::new().await;
        let limits =
            json!([{"type": "Container", "max": {"cpu": "1"}, "default": {"cpu": "500m"}}]);
        let range =
            json!({"metadata": {"name": "l", "namespace": "default"}, "spec": {"limits": limits}});
        world.create(resources::LIMIT_RANGES, range).await.expect("created");
        let made = world.create(resources::PODS, pod("a")).await.expect("created").object;
        let given = json!({"limits": {"cpu": "500m"}, "requests": {"cpu": "500m"}});
        assert_eq!(made["spec"]["containers"][0]["resources"], given);
        let note = "LimitRanger plugin set: cpu request for container c; cpu limit for container c";
        assert_eq!(made["metadata"]["annotations"]["kubernetes.io/limit-ranger"], note);
        let greedy = world.create(resources::PODS, pod_with("b", Some("2"))).await;
        let why = r#"pods "b" is forbidden: maximum cpu usage per Container is 1, but limit is 2"#;
        assert_eq!(error_of(greedy), (403, "Forbidden", why.to_owned()));
    });
}

#[test]
fn quota_tracks_existing_created_and_deleted_objects() {
    block_on(async {
        let world = Fixture::new().await;
        world.create(resources::PODS, pod_with("a", Some(SOME))).await.expect("created");
        let hard = json!({"pods": "2", "requests.cpu": "1", "count/deployments.apps": "1"});
        world.create(resources::RESOURCE_QUOTAS, quota(&hard)).await.expect("created");
        let expect = |pods: &str, cpu: &str, deployments: &str| json!({"pods": pods, "requests.cpu": cpu, "count/deployments.apps": deployments});
        assert_eq!(used(&world).await, expect("1", SOME, "0"));

        let silent = world.create(resources::PODS, pod("b")).await;
        let why = r#"pods "b" is forbidden: failed quota: q: must specify requests.cpu for: c"#;
        assert_eq!(error_of(silent), (403, "Forbidden", why.to_owned()));
        let greedy = world.create(resources::PODS, pod_with("b", Some("950m"))).await;
        let why = r#"pods "b" is forbidden: exceeded quota: q, requested: requests.cpu=950m, used: requests.cpu=100m, limited: requests.cpu=1"#;
        assert_eq!(error_of(greedy), (403, "Forbidden", why.to_owned()));
        world.create(resources::PODS, pod_with("b", Some(SOME))).await.expect("created");
        world.create(resources::DEPLOYMENTS, deployment("d")).await.expect("created");
        assert!(world.create(resources::DEPLOYMENTS, deployment("e")).await.is_err());
        assert_eq!(used(&world).await, expect("2", "200m", "1"));

        let over = json!({"status": {"phase": "Succeeded"}});
        world.merge(&pod_key("a"), "status", over).await.expect("it has ended");
        assert_eq!(used(&world).await, expect("1", SOME, "1"));
        world.delete(&pod_key("b"), &DeleteOptions::default()).await.expect("deleted");
        assert_eq!(used(&world).await, expect("0", "0", "1"));

        let key = ObjectKey::new(resources::RESOURCE_QUOTAS, "default", "q");
        let other = json!({"spec": {"hard": {"count/pods": "5", "pods": null}}});
        world.merge(&key, "", other).await.expect("changed");
        assert_eq!(used(&world).await["count/pods"], "1");
    });
}

/// A plugin that creates a pod during another object's admission.
struct ConcurrentWriter(Pipeline);

impl ValidatingPlugin for ConcurrentWriter {
    fn admit<'a>(
        &'a self,
        _: AdmissionRequest<'a>,
        _: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async {
            let target = self.0.collection(&resources::PODS, "default")?;
            let (admin, options) = (User::admin(), WriteOptions::default());
            self.0.create(&admin, &target, pod("early").into(), &options).await.map(drop)
        })
    }
}

#[test]
fn quota_counts_objects_created_during_its_admission() {
    block_on(async {
        let world = Fixture::new().await;
        let mut admission = AdmissionChain::default();
        admission.validating.push(Arc::new(ConcurrentWriter(world.pipeline.clone())));
        let pipeline = world.pipeline.clone().with_admission(admission);
        let target = pipeline.collection(&resources::RESOURCE_QUOTAS, "default").expect("served");
        let (admin, options) = (User::admin(), WriteOptions::default());
        let wanted = quota(&json!({"pods": "5"}));
        pipeline.create(&admin, &target, wanted.into(), &options).await.expect("created");
        assert_eq!(used(&world).await, json!({"pods": "1"}));
    });
}

#[test]
fn quota_is_removed_with_its_last_finalizer() {
    block_on(async {
        let world = Fixture::new().await;
        let mut wanted = quota(&json!({"pods": "0"}));
        wanted["metadata"]["finalizers"] = json!(["example.com/wait"]);
        world.create(resources::RESOURCE_QUOTAS, wanted).await.expect("created");
        let key = ObjectKey::new(resources::RESOURCE_QUOTAS, "default", "q");
        world.delete(&key, &DeleteOptions::default()).await.expect("marked");
        assert!(world.create(resources::PODS, pod("a")).await.is_err());
        let released = json!({"metadata": {"finalizers": null}});
        world.merge(&key, "", released).await.expect("released");
        world.create(resources::PODS, pod("a")).await.expect("nothing limits it any more");
    });
}

#[test]
fn concurrent_writers_cannot_exceed_a_quota() {
    let world = block_on(Fixture::new());
    block_on(world.create(resources::RESOURCE_QUOTAS, quota(&json!({"pods": "10"}))))
        .expect("created");
    // Use the maximum number of API servers, each with its own writers.
    let server = |server: usize| {
        let clock = world.clock.clone();
        let store = Arc::new(world.store.clone());
        let pipeline = Pipeline::new(store, clock, Arc::new(SystemIds), Config::default());
        thread::spawn(move || {
            let target = pipeline.collection(&resources::PODS, "default").expect("served");
            let admin = User::admin();
            let options = WriteOptions::default();
            let create = |number| {
                let pod = pod(&format!("p-{server}-{number}"));
                pipeline.create(&admin, &target, pod.into(), &options)
            };
            block_on(join_all((0..8).map(create)))
        })
    };
    let servers: Vec<_> = (0..5).map(server).collect();
    let answers: Vec<Result<WriteResult, Status>> =
        servers.into_iter().flat_map(|server| server.join().expect("it ends")).collect();
    let refused: Vec<&Status> = answers.iter().filter_map(|it| it.as_ref().err()).collect();
    assert_eq!(answers.len() - refused.len(), 10);
    assert!(refused.iter().all(|why| why.message.contains("exceeded quota: q")), "{refused:?}");
    assert_eq!(block_on(used(&world)), json!({"pods": "10"}));
}

#[test]
fn pdb_allows_only_its_budget_of_evictions() {
    block_on(async {
        let world = Fixture::new().await;
        for name in ["a", "b"] {
            let mut wanted = pod(name);
            wanted["metadata"]["labels"] = json!({"app": "web"});
            world.create(resources::PODS, wanted).await.expect("created");
            let ready = json!([{"type": "Ready", "status": "True"}]);
            let status = json!({"status": {"phase": "Running", "conditions": ready}});
            world.merge(&pod_key(name), "status", status).await.expect("it runs");
        }
        let budget = json!({"metadata": {"name": "web", "namespace": "default"},
            "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
        world.create(resources::POD_DISRUPTION_BUDGETS, budget).await.expect("created");
        let evict = async |name: &str| {
            let key = pod_key(name);
            let target = world.pipeline.target(&key)?.part("eviction")?;
            let eviction = json!({"metadata": {"name": name}});
            let options = WriteOptions::default();
            world.pipeline.create(&world.admin, &target, eviction.into(), &options).await
        };
        let refused = evict("a").await.expect_err("nobody has counted yet");
        assert_eq!((refused.code, refused.reason), (429, "TooManyRequests"));
        let why = "The disruption budget web is still being processed by the server.";
        assert_eq!(
            refused.details.causes,
            [("DisruptionBudget".to_owned(), why.to_owned(), String::new())]
        );

        let key = ObjectKey::new(resources::POD_DISRUPTION_BUDGETS, "default", "web");
        let counted = json!({"status": {"observedGeneration": 1, "disruptionsAllowed": 1,
            "currentHealthy": 2, "desiredHealthy": 1, "expectedPods": 2}});
        world.merge(&key, "status", counted).await.expect("counted");
        evict("a").await.expect("evicted");
        let status = world.get(&key).await.expect("a budget")["status"].clone();
        assert_eq!(status["disruptionsAllowed"], 0);
        assert_eq!(status["disruptedPods"], json!({"a": "2026-11-21T10:00:00Z"}));
        let refused = evict("b").await.expect_err("it is the last one");
        let why = "The disruption budget web needs 1 healthy pods and has 2 currently";
        assert_eq!(refused.details.causes[0].1, why);
        assert_eq!(
            refused.message,
            "Cannot evict pod as it would violate the pod's disruption budget."
        );
    });
}
