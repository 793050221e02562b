//! Restores into a cluster that has changed since the objects were saved.

use podium_restore::trash::{self, Query};
use podium_restore::{Input, Options, RestoreError, Selection, Source, State, restore};
use podium_types::{GroupResource, ObjectKey, object, storage};
use serde_json::json;

use crate::client::{Client, Command, Saved};
use crate::cluster::{APPLICATION, CLAIM, CLAIMS, Cluster, finish, parse};
use crate::scenarios::{RUN, delete_namespace, expect, find, replace, start, undelete, undo};

const POLICY: &str = "[{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny, namespace: shop}, spec: {podSelector: {}}}]";
const SPARE_CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: unused, namespace: shop},
    spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}";

fn skip(selector: &str) -> Options {
    Options { skip: vec![selector.parse().unwrap()], ..Options::default() }
}

/// Returns an empty cluster, and the import of the application with more objects.
fn prepare_import(manifests: &str) -> (Cluster, Command) {
    let source = Cluster::new(1);
    source.apply(manifests);
    let cluster = start();
    delete_namespace(&cluster);
    (cluster, Command::Import(Saved::take(&source)))
}

#[test]
fn nothing_is_removed_that_admission_would_not_accept_again() {
    for limit in ["requests.storage: 16Mi", "pods: '0'", "limits.cpu: '1'", ""] {
        let cluster = start();
        let command = Command::Restore(Saved::take(&cluster), "pvc/data-db-0 pvc/wal-db-0");
        cluster.write(2);
        let set_level = |level| {
            cluster.patch(
                "Namespace",
                "shop",
                &json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}}),
            )
        };
        let set_quota = |limit| {
            cluster.apply(&format!("[{{apiVersion: v1, kind: ResourceQuota, metadata: {{name: team, namespace: shop}}, spec: {{hard: {{{limit}}}}}}}]"));
        };
        set_level(if limit.is_empty() { "restricted" } else { "baseline" });
        set_quota(limit);
        expect(false, &cluster, &command, &replace());
        assert!(cluster.is_running() && cluster.read(CLAIMS[0]) == Some(2), "{limit}");

        cluster.delete("ResourceQuota", "team");
        set_level("baseline");
        set_quota("requests.storage: 32Mi, pods: '1'");
        expect(true, &cluster, &command, &replace());
        assert_eq!(cluster.read(CLAIMS[0]), Some(1));
    }
}

#[test]
fn stopped_pod_without_a_controller_returns_after_any_interruption() {
    for writes in 0.. {
        let cluster = start();
        let command = Command::Restore(Saved::take(&cluster), "pvc/data-db-0 pvc/wal-db-0");
        cluster.write(2);
        cluster.apply("[{apiVersion: v1, kind: Pod, metadata: {name: bare, namespace: shop},
            spec: {containers: [{name: a, image: a}], volumes: [{name: data, persistentVolumeClaim: {claimName: data-db-0}}]}}]");
        let client = Client::new(&cluster, &command);
        client.writes_left.set(writes);
        if client.run(&replace()).is_ok() {
            break;
        }
        cluster.settle();
        expect(true, &cluster, &command, &replace());
        assert!(cluster.starts.take().contains(&vec![1]), "after {writes} writes");
    }
}

#[test]
fn recreated_policy_or_secret_keeps_the_workload_from_starting() {
    let cluster = start();
    cluster.apply(POLICY);
    delete_namespace(&cluster);
    cluster.create(&parse(APPLICATION)[0]).unwrap();
    cluster.apply(&POLICY.replace("podSelector: {}", "podSelector: {}, ingress: [{}]"));
    let outcome = expect(false, &cluster, &undelete("ns/shop"), &Options::default());
    assert_eq!(
        find(&outcome, "NetworkPolicy", "deny").notes,
        ["the two versions differ in spec.ingress"]
    );
    assert!(!cluster.is_running());
    expect(true, &cluster, &undelete("ns/shop"), &replace());

    cluster.delete("StatefulSet", "db");
    cluster.delete("Secret", "login");
    cluster.apply("[{apiVersion: v1, kind: Secret, metadata: {name: login, namespace: shop}, stringData: {password: new}}]");
    expect(false, &cluster, &undelete("sts/db"), &Options::default());
    assert!(!cluster.is_running());
    expect(true, &cluster, &undelete("sts/db"), &replace());
    assert_eq!(cluster.get("Secret", "login")["data"]["password"], "Zmlyc3Q=");
}

#[test]
fn workload_waits_for_a_choice_between_two_deletions_of_its_claim() {
    let cluster = start();
    let id = object::uid(&cluster.get(CLAIM, CLAIMS[0])).to_owned();
    cluster.delete(CLAIM, CLAIMS[0]);
    cluster.delete("Pod", "db-0");
    cluster.settle();
    delete_namespace(&cluster);
    let outcome = expect(false, &cluster, &undelete("ns/shop"), &replace());
    assert!(matches!(
        find(&outcome, CLAIM, CLAIMS[0]).state,
        State::Failed(RestoreError::SeveralDeletions { .. })
    ));
    cluster.starts.take();
    expect(true, &cluster, &undo(&id), &Options::default());
    expect(true, &cluster, &undelete("ns/shop"), &skip("pvc/data-db-0"));
    assert_eq!(cluster.starts.take(), [[1, 1]]);
}

#[test]
fn custom_object_returns_with_its_last_claim_and_names_the_earlier_one() {
    let cluster = start();
    cluster.apply(RUN);
    let uid = object::uid(&cluster.get("Run", "payout")).to_owned();
    let mut claim = parse(&format!("[{SPARE_CLAIM}]")).remove(0);
    claim["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "example.com/v1", "kind": "Run", "name": "payout", "uid": uid}]);
    claim["metadata"]["annotations"] = json!({storage::SELECTED_NODE: cluster.name_node()});
    let mut handles = Vec::new();
    for (kind, name) in [(CLAIM, "unused"), ("Run", "payout")] {
        cluster.create(&claim).unwrap();
        cluster.settle();
        handles.push(cluster.find_handle(&cluster.get(CLAIM, "unused")).expect("a volume"));
        cluster.advance_clock(30);
        cluster.delete(kind, name);
        cluster.settle();
    }
    let outcome = expect(true, &cluster, &undelete("run/payout"), &Options::default());
    assert_eq!(cluster.find_handle(&cluster.get(CLAIM, "unused")), handles.pop());
    assert!(
        outcome.leftovers.iter().any(
            |it| matches!(it, trash::Leftover::OlderVersion { key, .. } if key.name == "unused")
        )
    );
}

#[test]
fn release_returns_on_the_claims_of_its_last_installation() {
    let cluster = start();
    let uninstall = || {
        cluster.patch("StatefulSet", "db", &json!({"metadata": {"annotations": {"meta.helm.sh/release-name": "db", "meta.helm.sh/release-namespace": "shop"}}}));
        cluster.delete("StatefulSet", "db");
        cluster.settle();
    };
    uninstall();
    cluster.delete(CLAIM, CLAIMS[0]);
    cluster.settle();
    cluster.heal();
    cluster.settle();
    cluster.write(2);
    uninstall();
    let command = Command::Undelete(Query { release: Some("db".to_owned()), ..Query::default() });
    expect(true, &cluster, &command, &replace());
    assert_eq!(cluster.starts.take().last().unwrap(), &[2, 2]);
}

#[test]
fn binding_waits_for_consent_to_a_wider_role() {
    let role = "- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: reader, namespace: shop}, rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]}";
    let binding = "- {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: reader, namespace: shop}, roleRef: {kind: Role, name: reader}}";
    let (cluster, command) = prepare_import(&format!("{role}\n{binding}"));
    cluster.create(&parse(APPLICATION)[0]).unwrap();
    cluster.apply(&role.replace("pods", "secrets"));
    expect(false, &cluster, &command, &Options::default());
    assert!(cluster.get("RoleBinding", "reader").is_null());
    expect(true, &cluster, &command, &skip("role/reader"));
}

#[test]
fn import_replaces_what_a_rehearsal_has_added() {
    let (cluster, command) = prepare_import(&POLICY.replace(']', &format!(", {SPARE_CLAIM}]")));
    for _ in 0..2 {
        assert!(
            expect(true, &cluster, &command, &Options::default())
                .items
                .iter()
                .all(podium_restore::Item::is_in_place)
        );
    }
    cluster.patch("NetworkPolicy", "deny", &json!({"spec": {"ingress": [{}]}}));
    cluster.patch("StatefulSet", "db", &json!({"spec": {"minReadySeconds": 1}}));
    cluster.patch(
        CLAIM,
        "unused",
        &json!({"metadata": {"annotations": {storage::SELECTED_NODE: "n1"}}}),
    );
    cluster.settle();
    assert_eq!(expect(false, &cluster, &command, &Options::default()).list_obstacles().len(), 2);
    expect(true, &cluster, &command, &replace());
    assert!(cluster.get("NetworkPolicy", "deny")["spec"]["ingress"].is_null());
    assert!(cluster.get("StatefulSet", "db")["spec"]["minReadySeconds"].is_null());
    assert_eq!(cluster.read("unused"), None);
}

#[test]
fn obsolete_object_fails_an_import_until_it_is_skipped_or_replaced() {
    let cluster = start();
    let obsolete = cluster.list_all().into_iter().filter(|(key, _)| key.name == "login").collect();
    let selection = Selection { obsolete, ..Selection::default() };
    let command = undelete("ns/shop");
    let client = Client::new(&cluster, &command);
    for (options, is_success, removed) in
        [(Options::default(), false, 0), (skip("secret/login"), true, 0), (replace(), true, 1)]
    {
        let options = Options { source: Source::Import, ..options };
        let outcome = finish(restore(&client, Input::Saved(&selection), &options)).unwrap();
        assert_eq!(
            (outcome.is_success(), finish(trash::list(&client)).unwrap().entries.len()),
            (is_success, removed)
        );
    }
}

#[test]
fn replaced_version_never_starts_on_the_restored_data() {
    for (writes, paused) in (0..40).step_by(3).zip([false, true].into_iter().cycle()) {
        let cluster = start();
        cluster.apply("[{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: shop}, spec: {selector: {matchLabels: {app: web}},
            template: {metadata: {labels: {app: web}}, spec: {containers: [{name: a, image: a}],
            volumes: [{name: a, persistentVolumeClaim: {claimName: data-db-0}}]}}}}]");
        let command = Command::Restore(Saved::take(&cluster), "ns/shop");
        // The later versions are told apart by the number of their volumes.
        cluster.apply(&format!("[{SPARE_CLAIM}]"));
        let volumes = [CLAIMS[0], CLAIMS[1], "unused"]
            .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        for (kind, name) in [("Deployment", "web"), ("StatefulSet", "db")] {
            cluster.patch(
                kind,
                name,
                &json!({"spec": {"template": {"spec": {"volumes": volumes}}}}),
            );
        }
        cluster.settle();
        cluster.write(2);
        assert_eq!(cluster.starts.take().iter().filter(|volumes| volumes.len() == 3).count(), 2);
        let options = Options { paused, ..replace() };
        let mut client = Client::new(&cluster, &command);
        client.writes_left.set(writes);
        client.is_racing = true;
        if client.run(&options).is_err() {
            cluster.settle();
            expect(true, &cluster, &command, &options);
        }
        cluster.settle();
        let starts = std::collections::BTreeSet::from_iter(cluster.starts.take());
        assert_eq!(
            starts,
            if paused { [].into() } else { [vec![1], vec![1, 1]].into() },
            "after {writes} writes"
        );
    }
}

#[test]
fn claim_in_use_is_not_restored_paused_into_a_running_namespace() {
    let cluster = start();
    let command = Command::Restore(Saved::take(&cluster), "pvc/data-db-0 pvc/wal-db-0");
    let result = Client::new(&cluster, &command).run(&Options { paused: true, ..replace() });
    assert_eq!(result.unwrap_err(), RestoreError::NotPaused("shop".to_owned()));
}

#[test]
fn workload_brings_its_policies_and_waits_for_the_claims_of_all_replicas() {
    let cluster = start();
    cluster.apply(POLICY);
    cluster.apply(&POLICY.replace("deny", "other").replace("{}", "{matchLabels: {app: other}}"));
    cluster.patch("StatefulSet", "db", &json!({"spec": {"replicas": 2}}));
    cluster.settle();
    let id = object::uid(&cluster.get(CLAIM, "data-db-1")).to_owned();
    cluster.delete(CLAIM, "data-db-1");
    cluster.delete("StatefulSet", "db");
    delete_namespace(&cluster);
    cluster.send(podium_restore::Request::PurgeTrash(&[&id]));
    let outcome = expect(false, &cluster, &undelete("sts/db"), &Options::default());
    assert_eq!(
        find(&outcome, "StatefulSet", "db").state,
        State::Failed(RestoreError::MissingClaim("data-db-1".to_owned()))
    );
    assert_eq!(
        ["deny", "other"].map(|name| cluster.get("NetworkPolicy", name).is_null()),
        [false, true]
    );
}

#[test]
fn object_stays_in_the_trash_while_its_crd_drops_a_field() {
    let cluster = start();
    cluster.apply(RUN);
    cluster.patch("Run", "payout", &json!({"spec": {"manual": {}, "tags": []}}));
    delete_namespace(&cluster);
    let set_schema = |manifests: &str| {
        cluster.patch("CustomResourceDefinition", "runs.example.com", &parse(manifests)[0])
    };
    set_schema(&RUN.replace(", x-kubernetes-preserve-unknown-fields: true", ""));
    for options in [Options::default(), replace()] {
        let outcome = expect(false, &cluster, &undelete("ns/shop"), &options);
        assert_eq!(
            find(&outcome, "Run", "payout").state,
            State::Failed(RestoreError::DroppedFields(
                "spec.amount, spec.manual, spec.tags".to_owned()
            ))
        );
    }
    set_schema(RUN);
    expect(true, &cluster, &undelete("ns/shop"), &replace());
    assert_eq!(cluster.get("Run", "payout")["spec"]["amount"], 5);
}

#[test]
fn import_after_a_paused_rehearsal_starts_the_pods_but_no_finished_work() {
    let source = Cluster::new(1);
    source.apply(RUN);
    source.apply("
- {apiVersion: batch/v1, kind: Job, metadata: {name: mail, namespace: shop}, spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}
- {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: web, namespace: shop},
   spec: {selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}, spec: {containers: [{name: a, image: a}]}}}}");
    let cluster = start();
    delete_namespace(&cluster);
    expect(
        true,
        &cluster,
        &Command::Import(Saved::take(&source)),
        &Options { paused: true, ..Options::default() },
    );
    let pod = source
        .list_all()
        .into_keys()
        .find(|key| key.resource.resource == "pods" && key.name.starts_with("mail"))
        .unwrap();
    for key in [pod, ObjectKey::new(GroupResource::new("example.com", "runs"), "shop", "payout")] {
        source.set_status(&key, &json!({"phase": "Succeeded"}));
    }
    source.settle();
    let command = Command::Import(Saved::take(&source));
    expect(false, &cluster, &command, &Options { paused: true, ..Options::default() });
    expect(true, &cluster, &command, &replace());
    assert_eq!(cluster.starts.take().iter().filter(|volumes| volumes.is_empty()).count(), 1);
    assert_eq!(cluster.get("Job", "mail")["status"]["succeeded"], 1);
    assert_eq!(cluster.get("Run", "payout")["status"]["phase"], "Succeeded");
}
