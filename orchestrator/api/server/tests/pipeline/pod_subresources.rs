//! Tests of pod updates: ephemeral containers, in-place resize and crash loop backoff settings.

use podium_api::pipeline::WriteResult;
use podium_types::kinds::core::pod::{EPHEMERAL_CONTAINERS, RESIZE, restart_delay};

use super::*;

#[track_caller]
fn assert_refused(answer: Result<WriteResult, Status>, words: &str) {
    let (_, _, why) = error_of(answer);
    assert!(why.contains(words), "{why}");
}

fn cpu(amount: &str) -> Value {
    json!({"requests": {"cpu": amount}, "limits": {"cpu": amount}})
}

async fn world_with_pod() -> Fixture {
    let (world, mut pod) = (Fixture::new().await, pod("p"));
    pod["spec"]["containers"][0]["resources"] = cpu("1");
    world.create(resources::PODS, pod).await.expect("created");
    world
}

async fn resize(world: &Fixture, resources: Value) -> Result<WriteResult, Status> {
    let container = json!({"name": "c", "image": "other", "resources": resources});
    world.merge(&pod_key("p"), RESIZE, json!({"spec": {"containers": [container]}})).await
}

#[test]
fn ephemeral_containers_are_append_only_via_their_subresource() {
    block_on(async {
        let world = world_with_pod().await;
        let write = async |part: &str, list: Value| {
            let patch =
                json!({"metadata": {"labels": {"a": "b"}}, "spec": {"ephemeralContainers": list}});
            world.merge(&pod_key("p"), part, patch).await
        };
        let first = json!({"name": "d", "image": "i", "targetContainerName": "c"});
        assert_refused(write("", json!([first])).await, "changed: spec.ephemeralContainers");
        let added = write(EPHEMERAL_CONTAINERS, json!([first])).await.expect("added").object;
        assert_eq!((object::generation(&added), object::label(&added, "a")), (2, None));
        let labels =
            json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});
        world.merge(&ObjectKey::of_namespace("default"), "", labels).await.expect("labelled");
        let second = json!({"name": "e", "image": "i"});
        for (field, value, words) in [
            ("name", json!("c"), "[1].name: Duplicate"),
            ("targetContainerName", json!("d"), "[1].targetContainerName: Not found"),
            ("resources", cpu("1"), "[1].resources: Forbidden"),
            ("securityContext", json!({"privileged": true}), "violates PodSecurity"),
        ] {
            let mut second = second.clone();
            second[field] = value;
            assert_refused(write(EPHEMERAL_CONTAINERS, json!([first, second])).await, words);
        }
        assert_refused(write(EPHEMERAL_CONTAINERS, json!([second])).await, "changed or removed");
        write(EPHEMERAL_CONTAINERS, json!([second, first])).await.expect("added");
        let mut born = pod("q");
        born["spec"]["ephemeralContainers"] = json!([first]);
        assert_refused(world.create(resources::PODS, born).await, "an existing pod");
    });
}

#[test]
fn resize_changes_cpu_and_memory_and_nothing_else() {
    block_on(async {
        let world = world_with_pod().await;
        let mut pod = resize(&world, cpu("2")).await.expect("resized").object;
        assert_eq!(resize(&world, cpu("2000m")).await.expect("the same").object, pod);
        let container = &mut pod["spec"]["containers"][0];
        assert_eq!((&container["image"], &container["resources"]), (&json!("i"), &cpu("2")));
        container["resources"] = cpu("3");
        assert_refused(world.update(&pod_key("p"), pod.clone()).await, "may not change fields");
        let key = pod_key("p");
        let target = world.pipeline.target(&key).and_then(|it| it.part(RESIZE)).expect("served");
        let put = world
            .pipeline
            .update(&world.admin, &target, pod.into(), &WriteOptions::default())
            .await;
        assert_eq!(object::generation(&put.expect("replaced").object), 3);
        for (resources, words) in [
            (json!({"requests": {"cpu": "1"}}), "not removed"),
            (json!({"limits": {"cpu": "1", "memory": "1Gi"}}), "QoS class"),
            (json!({"limits": {"cpu": "1", "ephemeral-storage": "1Gi"}}), "only cpu and memory"),
            (json!({"limits": {"cpu": "1"}, "requests": {"cpu": "2"}}), "less than or equal"),
        ] {
            assert_refused(resize(&world, resources).await, words);
        }
        let older =
            json!({"status": {"containerStatuses": [{"name": "c", "resources": cpu("3")}]}});
        world.merge(&key, "status", older).await.expect("reported");
        assert_refused(resize(&world, cpu("1")).await, "cannot resize");
    });
}

#[test]
fn resize_honours_limit_ranges_and_frees_quota_when_done() {
    block_on(async {
        let world = world_with_pod().await;
        let with = |spec| json!({"metadata": {"name": "q", "namespace": "default"}, "spec": spec});
        let range = with(json!({"limits": [{"type": "Container", "max": {"cpu": "4"}}]}));
        world.create(resources::LIMIT_RANGES, range).await.expect("created");
        let quota = with(json!({"hard": {"cpu": "2"}}));
        world.create(resources::RESOURCE_QUOTAS, quota).await.expect("created");
        assert_refused(resize(&world, cpu("5")).await, "maximum cpu usage");
        assert_refused(resize(&world, cpu("3")).await, "exceeded quota");
        let key = ObjectKey::new(resources::RESOURCE_QUOTAS, "default", "q");
        for (asks, has, used) in
            [("2", "1", "2"), ("1", "2", "2"), ("1", "3", "3"), ("1", "1", "1")]
        {
            resize(&world, cpu(asks)).await.expect("resized");
            let status =
                json!({"name": "c", "resources": cpu(has), "allocatedResources": {"cpu": has}});
            let status = json!({"status": {"containerStatuses": [status]}});
            world.merge(&pod_key("p"), "status", status).await.expect("reported");
            assert_eq!(world.get(&key).await.expect("a quota")["status"]["used"]["cpu"], used);
        }
    });
}

#[test]
fn crash_loop_backoff_is_validated_in_pods_and_templates() {
    block_on(async {
        let world = world_with_pod().await;
        let said = |first| json!({restart_delay::FIRST: first, restart_delay::LONGEST: "60"});
        let annotate = async |first| {
            world.merge(&pod_key("p"), "", json!({"metadata": {"annotations": said(first)}})).await
        };
        annotate("60").await.expect("annotated");
        assert_refused(annotate("61").await, "must not be greater");
        assert_refused(annotate("0").await, "between 1 and 3600");
        let mut set = deployment("d");
        set["spec"]["template"]["metadata"]["annotations"] = said("5s");
        assert_refused(world.create(resources::DEPLOYMENTS, set).await, "whole number");
    });
}
