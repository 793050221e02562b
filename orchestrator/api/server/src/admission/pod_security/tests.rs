use podium_store::{EphemeralStore, Operation as Write, StoreHandle, Transaction, TransactionId};
use podium_types::{GroupResource, Now, kinds};
use serde_json::json;

use super::*;
use crate::admission::Warnings;
use crate::authentication::User;

/// A pod that satisfies every standard.
fn compliant_pod() -> Value {
    let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    json!({
        "metadata": {"name": "p", "namespace": "n"},
        "spec": {
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "a", "image": "i", "securityContext": context}],
            "volumes": [{"name": "v", "emptyDir": {}}],
        },
    })
}

/// The compliant pod with a value set at a JSON pointer, such as `/spec/hostPID`.
fn with(pointer: &str, value: Value) -> Value {
    let mut pod = compliant_pod();
    let (parent, field) = pointer.rsplit_once('/').expect("a path");
    pod.pointer_mut(parent).expect("a parent")[field] = value;
    pod
}

fn found(pod: &Value, level: &str, version: &str) -> String {
    let labels = BTreeMap::from([
        ("pod-security.kubernetes.io/enforce".to_owned(), level.to_owned()),
        ("pod-security.kubernetes.io/enforce-version".to_owned(), version.to_owned()),
    ]);
    let (policy, causes) = Policy::read(&labels, Level::Privileged);
    assert_eq!(causes, []);
    checks::find(&Pod::from_object(pod), policy.enforce)
        .map(|it| it.in_detail())
        .unwrap_or_default()
}

#[test]
fn minimal_pod_satisfies_every_version() {
    for minor in 0..40 {
        let version = format!("v1.{minor}");
        for level in ["baseline", "restricted"] {
            assert_eq!(found(&compliant_pod(), level, &version), "", "{level} {version}");
        }
    }
}

#[test]
fn baseline_violations_use_kubernetes_wording() {
    let context = "/spec/containers/0/securityContext";
    let of = |field: &str| format!("{context}/{field}");
    for (pointer, value, message) in [
        (
            "/metadata/annotations".to_owned(),
            json!({"container.apparmor.security.beta.kubernetes.io/a": "unconfined"}),
            r#"forbidden AppArmor profile (annotation must not set AppArmor profile type to "container.apparmor.security.beta.kubernetes.io/a="unconfined"")"#,
        ),
        (
            of("appArmorProfile"),
            json!({"type": "Unconfined"}),
            r#"forbidden AppArmor profile (container "a" must not set AppArmor profile type to "Unconfined")"#,
        ),
        (
            of("capabilities"),
            json!({"add": ["NET_RAW", "CHOWN", "BPF"]}),
            r#"non-default capabilities (container "a" must not include "BPF", "NET_RAW" in securityContext.capabilities.add)"#,
        ),
        ("/spec/hostPID".to_owned(), json!(true), "host namespaces (hostPID=true)"),
        (
            "/spec/volumes".to_owned(),
            json!([{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "hostPath": {"path": "/"}}]),
            r#"hostPath volumes (volumes "v", "w")"#,
        ),
        (
            "/spec/containers/0/ports".to_owned(),
            json!([{"containerPort": 80, "hostPort": 80}, {"containerPort": 81}]),
            r#"hostPort (container "a" uses hostPort 80)"#,
        ),
        (
            "/spec/containers/0/livenessProbe".to_owned(),
            json!({"httpGet": {"host": "10.0.0.1", "port": 80}}),
            r#"probe or lifecycle host (container "a" uses probe or lifecycle host "10.0.0.1")"#,
        ),
        (
            of("privileged"),
            json!(true),
            r#"privileged (container "a" must not set securityContext.privileged=true)"#,
        ),
        (
            of("procMount"),
            json!("Unmasked"),
            r#"procMount (container "a" must not set securityContext.procMount to "Unmasked")"#,
        ),
        (
            of("seLinuxOptions"),
            json!({"type": "spc_t", "role": "r"}),
            r#"seLinuxOptions (container "a" set forbidden securityContext.seLinuxOptions: type "spc_t"; role may not be set)"#,
        ),
        (
            "/spec/securityContext/seccompProfile".to_owned(),
            json!({"type": "Unconfined"}),
            r#"seccompProfile (pod must not set securityContext.seccompProfile.type to "Unconfined")"#,
        ),
        (
            "/spec/securityContext/sysctls".to_owned(),
            json!([{"name": "kernel.msgmax", "value": "1"}, {"name": "net.ipv4.tcp_rmem", "value": "1"}]),
            "forbidden sysctls (kernel.msgmax)",
        ),
        (
            of("windowsOptions"),
            json!({"hostProcess": true}),
            r#"hostProcess (container "a" must not set securityContext.windowsOptions.hostProcess=true)"#,
        ),
    ] {
        let pod = with(&pointer, value);
        assert_eq!(found(&pod, "baseline", "v1.36"), message);
        assert!(!found(&pod, "restricted", "v1.36").is_empty(), "{message}");
        assert_eq!(found(&pod, "privileged", "v1.36"), "");
    }
}

#[test]
fn restricted_level_requires_explicit_security_context_settings() {
    let bare =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
    assert_eq!(
        found(&bare, "restricted", "latest"),
        r#"allowPrivilegeEscalation != false (containers "a", "b" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (containers "a", "b" must set securityContext.capabilities.drop=["ALL"]), runAsNonRoot != true (pod or containers "a", "b" must set securityContext.runAsNonRoot=true), seccompProfile (pod or containers "a", "b" must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#
    );
    assert_eq!(found(&bare, "baseline", "latest"), "");
    for (pointer, value, message) in [
        (
            "/spec/volumes",
            json!([{"name": "v", "nfs": {"server": "s", "path": "/"}}]),
            r#"restricted volume types (volume "v" uses restricted volume type "nfs")"#,
        ),
        (
            "/spec/securityContext/runAsNonRoot",
            json!(false),
            "runAsNonRoot != true (pod must not set securityContext.runAsNonRoot=false)",
        ),
        (
            "/spec/containers/0/securityContext/runAsUser",
            json!(0),
            r#"runAsUser=0 (container "a" must not set runAsUser=0)"#,
        ),
        (
            "/spec/containers/0/securityContext/capabilities/add",
            json!(["CHOWN"]),
            r#"unrestricted capabilities (container "a" must not include "CHOWN" in securityContext.capabilities.add)"#,
        ),
    ] {
        assert_eq!(found(&with(pointer, value.clone()), "restricted", "latest"), message);
        assert_eq!(found(&with(pointer, value), "baseline", "latest"), "");
    }
}

#[test]
fn checks_depend_on_the_standard_version() {
    let probing =
        with("/spec/containers/0/readinessProbe", json!({"tcpSocket": {"host": "h", "port": 1}}));
    assert_eq!(found(&probing, "baseline", "v1.33"), "");
    assert!(!found(&probing, "baseline", "v1.34").is_empty());
    let sysctl = with("/spec/securityContext/sysctls", json!([{"name": "net.ipv4.tcp_rmem"}]));
    assert_eq!(found(&sysctl, "baseline", "v1.31"), "forbidden sysctls (net.ipv4.tcp_rmem)");
    assert_eq!(found(&sysctl, "baseline", "v1.32"), "");
    let mut root = with("/spec/securityContext/runAsUser", json!(0));
    root["spec"]["hostUsers"] = json!(false);
    assert!(!found(&root, "restricted", "v1.34").is_empty());
    assert_eq!(found(&root, "restricted", "v1.35"), "");
}

/// Runs admission for an object in namespace `n`, which has these labels, and returns the warnings.
fn review(
    labels: &Value,
    resource: &GroupResource,
    old: Option<&Value>,
    new: &Value,
) -> Result<Vec<String>, String> {
    let store = EphemeralStore::default();
    let put = |resource, namespace: &str, name: &str, value: &Value| Write::Put {
        key: ObjectKey::new(resource, namespace, name).storage_key().into(),
        value: value.to_string().into_bytes().into(),
    };
    let namespace = json!({"metadata": {"name": "n", "labels": labels}});
    let root = with("/spec/hostIPC", json!(true));
    let operations = vec![
        put(resources::NAMESPACES, "", "n", &namespace),
        put(resources::PODS, "n", "p", &root),
        put(resources::PODS, "n", "q", &compliant_pod()),
    ];
    let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
    futures::executor::block_on(store.transact(transaction)).expect("committed");
    let (user, warnings) = (User::admin(), Warnings::default());
    let operation = if old.is_some() { Operation::Update } else { Operation::Create };
    let wall = jiff::Timestamp::UNIX_EPOCH;
    let review = AdmissionRequest {
        user: &user,
        operation,
        resource: kinds::stored(resource).expect("served"),
        subresource: "",
        namespace: "n",
        old,
        state: &store.local(),
        now: Now { monotonic: std::time::Duration::ZERO, wall },
        dry_run: false,
        warnings: &warnings,
        name: "",
        options: crate::admission::Options::None,
        pipeline: &crate::admission::idle_pipeline(),
    };
    let checked = PodSecurity::new(Level::Privileged).check(review, new);
    checked.map(|()| warnings.take()).map_err(|status| status.message)
}

#[test]
fn violating_pods_are_rejected_and_templates_get_warnings() {
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let pod = with("/spec/hostIPC", json!(true));
    let refused = r#"pods "p" is forbidden: violates PodSecurity "baseline:latest": host namespaces (hostIPC=true)"#;
    assert_eq!(review(&labels, &resources::PODS, None, &pod), Err(refused.to_owned()));
    assert_eq!(review(&json!({}), &resources::PODS, None, &pod), Ok(vec![]));
    assert_eq!(review(&labels, &resources::PODS, Some(&pod), &pod), Ok(vec![]), "it is there");
    let deployment = json!({"metadata": {"name": "d"}, "spec": {"template": pod}});
    let warning = r#"would violate PodSecurity "baseline:latest": host namespaces (hostIPC=true)"#;
    let warned = Ok(vec![warning.to_owned()]);
    assert_eq!(review(&labels, &resources::DEPLOYMENTS, None, &deployment), warned);
    let warn = json!({"pod-security.kubernetes.io/warn": "baseline"});
    assert_eq!(review(&warn, &resources::PODS, None, &pod), warned);
}

#[test]
fn tightening_a_namespace_warns_about_existing_pods() {
    let namespace = |labels: Value| json!({"metadata": {"name": "n", "labels": labels}});
    let change = |before: Value, after: Value| {
        let (before, after) = (namespace(before), namespace(after));
        review(&json!({}), &resources::NAMESPACES, Some(&before), &after)
    };
    let enforce = |level: &str| json!({"pod-security.kubernetes.io/enforce": level});
    let first = r#"existing pods in namespace "n" violate the new PodSecurity enforce level "baseline:latest""#;
    assert_eq!(
        change(json!({}), enforce("baseline")),
        Ok(vec![first.to_owned(), "p: host namespaces".to_owned()])
    );
    assert_eq!(change(enforce("restricted"), enforce("baseline")), Ok(vec![]));
    let refused = r#"Namespace "n" is invalid: metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: "strict": must be one of privileged, baseline, restricted"#;
    assert_eq!(change(json!({}), enforce("strict")), Err(refused.to_owned()));
    assert_eq!(change(enforce("strict"), enforce("strict")), Ok(vec![]), "it was so");
}
