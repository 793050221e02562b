//! Lifecycle tests of every discovered resource: create, get, watch, update (including subresources) and delete.

use super::*;

const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const CHOSEN: &str = "labelSelector=life%3Dtold";

/// Returns a minimal valid object without metadata. Every new kind needs an entry.
pub(super) fn example(resource: &str) -> Value {
    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod});
    let workload = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    match resource {
        "configmaps" | "namespaces" | "nodes" | "secrets" | "serviceaccounts" | "leases"
        | "endpoints" | "machines" | "people" => json!({}),
        "apiservices" => {
            json!({"spec": {"group": "example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}})
        }
        "telemetryexports" => json!({"spec": {"syslog": {"endpoint": "udp://192.0.2.1:514"}}}),
        "auditlogs" => {
            json!({"spec": {"machineLog": true, "policy": {"rules": [{"level": "None"}]}}})
        }
        "certificatesigningrequests" => {
            let key = rcgen::KeyPair::generate().expect("a key");
            let request = rcgen::CertificateParams::default().serialize_request(&key);
            let text = request.and_then(|request| request.pem()).expect("a request");
            let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text);
            json!({"spec": {"request": text, "signerName": "example.com/signer", "usages": ["client auth"]}})
        }
        "clusterrolebindings" | "rolebindings" => {
            json!({"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}})
        }
        "clusterroles" | "roles" => json!({"rules": []}),
        "clustertrustbundles" => {
            let mut params = rcgen::CertificateParams::default();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            let anchor = params.self_signed(&rcgen::KeyPair::generate().expect("a key"));
            json!({"spec": {"trustBundle": anchor.expect("a certificate").pem()}})
        }
        "clusterupgrades" => json!({"spec": {"channel": {"url": "https://example.com/podium"}}}),
        "controllerrevisions" => json!({"revision": 1, "data": {"spec": {"any": "thing"}}}),
        "cronjobs" => json!({"spec": {"schedule": "@daily", "jobTemplate": example("jobs")}}),
        "customresourcedefinitions" => json!({"spec": {
            "group": "example.org", "scope": "Cluster", "names": {"plural": "lives", "kind": "Life"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}],
        }}),
        "daemonsets" | "deployments" | "replicasets" | "statefulsets" => workload,
        "jobs" => {
            json!({"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": pod["containers"]}}}})
        }
        "replicationcontrollers" => json!({"spec": {"template": template}}),
        "endpointslices" => {
            json!({"addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.1"]}]})
        }
        "events" => json!({"involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"}}),
        "events.k8s.io" => json!({
            "regarding": {"kind": "Pod", "name": "p", "namespace": "default"}, "reason": "Started", "action": "Starting",
            "eventTime": "2026-11-21T10:00:00.000000Z", "type": "Normal", "reportingController": "a.b/c", "reportingInstance": "i",
        }),
        "pods" => json!({"spec": pod}),
        "podtemplates" => json!({"template": template}),
        other => further_example(other),
    }
}

/// Minimal objects of the remaining kinds.
fn further_example(resource: &str) -> Value {
    match resource {
        "flowschemas" => json!({"spec": {"priorityLevelConfiguration": {"name": "system"}}}),
        "prioritylevelconfigurations" => {
            json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}})
        }
        "schedulerprofiles" => json!({"spec": {"strategy": "MostAllocated"}}),
        "identityproviders" => json!({"spec": {
            "issuer": {"url": "https://example.com", "audiences": ["a"]}, "claimMappings": {"username": {"claim": "sub", "prefix": ""}},
        }}),
        "ingressclasses" => json!({"spec": {"controller": "example.com/proxy"}}),
        "ingresses" => {
            json!({"spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}})
        }
        "ipaddresses" => json!({"spec": {"parentRef": {"resource": "gateways", "name": "g"}}}),
        "limitranges" => json!({"spec": {"limits": [{"type": "Container", "max": {"cpu": "1"}}]}}),
        "mutatingwebhookconfigurations" | "validatingwebhookconfigurations" => json!({}),
        "mutatingadmissionpolicies" => json!({"spec": {
            "matchConstraints": example("validatingadmissionpolicies")["spec"]["matchConstraints"], "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}}],
        }}),
        "mutatingadmissionpolicybindings" => json!({"spec": {"policyName": "none"}}),
        "validatingadmissionpolicies" => json!({"spec": {
            "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}]},
            "validations": [{"expression": "true"}],
        }}),
        "validatingadmissionpolicybindings" => {
            json!({"spec": {"policyName": "none", "validationActions": ["Deny"]}})
        }
        "csidrivers" => json!({"spec": {}}),
        "csinodes" => json!({"spec": {"drivers": [{"name": "disk.example", "nodeID": "1"}]}}),
        "csistoragecapacities" => json!({"storageClassName": "fast", "capacity": "1Gi"}),
        "persistentvolumeclaims" => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
        }
        "persistentvolumes" => json!({"spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": {"driver": "disk.example", "volumeHandle": "h"},
        }}),
        "storageclasses" => json!({"provisioner": "disk.example"}),
        "volumeattachments" => {
            json!({"spec": {"attacher": "disk.example", "nodeName": "n1", "source": {"persistentVolumeName": "v"}}})
        }
        "volumeattributesclasses" => {
            json!({"driverName": "disk.example", "parameters": {"iops": "9"}})
        }
        "poddisruptionbudgets" => json!({"spec": {"minAvailable": 1}}),
        "priorityclasses" => json!({"value": 7}),
        "resourcequotas" => json!({"spec": {"hard": {"pods": "5"}}}),
        "deviceclasses" => json!({"spec": {"selectors": [{"cel": {"expression": "true"}}]}}),
        "horizontalpodautoscalers" => {
            json!({"spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}}})
        }
        "resourceclaims" => {
            json!({"spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}}})
        }
        "resourceclaimtemplates" => json!({"spec": example("resourceclaims")}),
        "resourceslices" => {
            json!({"spec": {"driver": "example.com", "allNodes": true, "pool": {"name": "p", "resourceSliceCount": 1}}})
        }
        "runtimeclasses" => json!({"handler": "runc"}),
        "servicecidrs" => json!({"spec": {"cidrs": ["203.0.113.0/24"]}}),
        "services" => json!({"spec": {"ports": [{"port": 80}]}}),
        "accesspolicies" => {
            json!({"spec": {"targetRefs": [{"kind": "HTTPRoute", "name": "web"}], "allowedSources": ["192.0.2.0/24"]}})
        }
        "addresspools" => json!({"spec": {"addresses": ["192.0.2.0/24"]}}),
        "announcements" => json!({"spec": {"pool": "lan", "nodes": ["n1"]}}),
        "bgppeers" => {
            json!({"spec": {"address": "192.0.2.1", "peerASN": 64512, "localASN": 64513}})
        }
        "allotments" => json!({"spec": {"nodeName": "n1", "bytes": 1}}),
        "backupplans" => json!({"spec": {"keep": 3}}),
        "networkpolicies" => json!({"spec": {"ingress": [{"ports": [{"port": 80}]}]}}),
        "podnetworks" => json!({"spec": {"cidr": "10.192.0.0/10"}}),
        "podrosters" => json!({"identities": [{"namespace": "default"}]}),
        "replicatedvolumes" => json!({"spec": {"bytes": 1}}),
        "jointokens" => json!({"spec": {"publicKey": "A".repeat(43) + "="}}),
        "machineoperations" => json!({"spec": {"action": "Reboot", "machines": ["n1"]}}),
        "machineconfigpatches" => json!({"spec": {"patch": "registries: []"}}),
        "stubdomains" => json!({"spec": {"nameservers": ["192.0.2.1"]}}),
        other => panic!("{other} has no example"),
    }
}

/// Creates the node `signed` and a pod on it, and returns a request for that pod.
async fn pod_certificate_request(server: &TestServer) -> Value {
    let uid = async |collection: &str, mut object: Value| {
        object["metadata"] = json!({"name": "signed"});
        let path = format!("/api/v1/{collection}");
        let (code, _, text) = server.call("POST", &path, &[], &object.to_string()).await;
        assert_eq!(code, 201, "{text}");
        object::uid(&parsed(&text)).to_owned()
    };
    let node = uid("nodes", json!({})).await;
    let account = uid("namespaces/default/serviceaccounts", json!({})).await;
    let source = json!({"signerName": "a.b/c", "keyType": "ECDSAP256", "keyPath": "key"});
    let pod = json!({"spec": {
        "nodeName": "signed", "serviceAccountName": "signed", "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}],
    }});
    let pod = uid("namespaces/default/pods", pod).await;
    let key = rcgen::KeyPair::generate().expect("a key");
    let request = rcgen::CertificateParams::default().serialize_request(&key).expect("a request");
    let request = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, request.der());
    json!({"spec": {
        "signerName": "a.b/c", "stubPKCS10Request": request, "podName": "signed", "podUID": pod,
        "nodeName": "signed", "nodeUID": node, "serviceAccountName": "signed", "serviceAccountUID": account,
    }})
}

/// Returns the impersonation headers needed to create a kind that administrators cannot create.
fn maker(resource: &str) -> &'static [(&'static str, &'static str)] {
    match resource {
        "podcertificaterequests" => {
            &[("impersonate-user", "system:node:signed"), ("impersonate-group", "system:nodes")]
        }
        _ => &[],
    }
}

/// Returns valid object names for a resource.
fn names(resource: &str) -> Vec<&'static str> {
    match resource {
        "apiservices" => vec!["v1.example.com"],
        "auditlogs" | "backupplans" | "clusterupgrades" | "podnetworks" | "telemetryexports" => {
            vec!["cluster"]
        }
        "customresourcedefinitions" => vec!["lives.example.org"],
        "addresspools" => vec!["life-a"],
        "announcements" | "ipaddresses" => vec!["255.255.255.255", "fe80::42:1dff:fe84:f9e2"],
        _ => vec!["life-a", "life-b"],
    }
}

/// A discovered resource and its path.
struct Kind<'a> {
    server: &'a TestServer,
    row: &'a Value,
    name: &'a str,
    collection: String,
}

impl Kind<'_> {
    fn has(&self, verb: &str) -> bool {
        self.row["verbs"].as_array().is_some_and(|verbs| verbs.iter().any(|it| it == verb))
    }

    async fn call(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Value {
        let path = format!("{}{path}", self.collection);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (code, _, text) = self.server.call(method, &path, headers, &body).await;
        assert!((200..300).contains(&code), "{method} {path}: {code} {text}");
        parsed(&text)
    }

    async fn chosen(&self) -> Vec<Value> {
        let list = self.call("GET", &format!("?{CHOSEN}"), &[], &Value::Null).await;
        list["items"].as_array().expect("items").clone()
    }

    /// Runs objects through their full lifecycle.
    async fn live(&self, example: Value, names: &[&str], parts: &[&str]) {
        let since = self.call("GET", "", &[], &Value::Null).await;
        let since = since["metadata"]["resourceVersion"].as_str().expect("a version").to_owned();
        for name in names {
            let mut object = example.clone();
            object["metadata"] = json!({"name": name, "labels": {"life": "told"}});
            let made = self.call("POST", "", maker(self.name), &object).await;
            assert_eq!(made["kind"], self.row["kind"]);
            // Compare UIDs only, because counting a quota changes its resourceVersion.
            let found = self.call("GET", &format!("/{name}"), &[], &Value::Null).await;
            assert_eq!(object::uid(&found), object::uid(&made));
        }
        assert_eq!(self.chosen().await.len(), names.len(), "{}", self.name);

        let one = format!("/{}", names[0]);
        let patch = json!({"metadata": {"annotations": {"patched": "yes"}}});
        let mut object = self.call("PATCH", &one, &[MERGE], &patch).await;
        assert_eq!(object["metadata"]["annotations"]["patched"], "yes");
        object["metadata"]["annotations"]["updated"] = json!("yes");
        let updated = self.call("PUT", &one, &[], &object).await;
        let mut annotations = json!({"patched": "yes", "updated": "yes"});
        if updated["kind"] == "DaemonSet" {
            annotations["deprecated.daemonset.template.generation"] = json!("1");
        }
        assert_eq!(updated["metadata"]["annotations"], annotations);
        if parts.contains(&"status") {
            self.check_status(&format!("{one}/status")).await;
        }
        let follow = format!("{}?watch=1&resourceVersion={since}&{CHOSEN}", self.collection);
        let mut events = Lines::of(self.server.admin(request("GET", &follow, &[], "")).await);
        self.end(names).await;
        let mut seen = Vec::new();
        while seen.last().is_none_or(|last| last != "DELETED") {
            let event = events.next().await.expect("an event");
            if event["object"]["metadata"]["name"] == names[0] {
                seen.push(event["type"].as_str().expect("a type").to_owned());
            }
        }
        seen.dedup();
        assert_eq!(seen, ["ADDED", "MODIFIED", "DELETED"], "{}", self.name);
    }

    /// Reads, patches and replaces an object's status, and checks that the rest of the object is unchanged.
    async fn check_status(&self, path: &str) {
        let before = self.call("GET", path, &[], &Value::Null).await;
        assert_eq!(before["kind"], self.row["kind"]);
        // Kubernetes ignores annotations in a status update of these kinds.
        let ignoring =
            ["PriorityLevelConfiguration", "ValidatingAdmissionPolicy", "VolumeAttachment"];
        let is_ignored = ignoring.iter().any(|kind| before["kind"] == *kind);
        let expected = |text| if is_ignored { Value::Null } else { json!(text) };
        let patch = json!({"metadata": {"annotations": {"status": "patched"}}, "spec": null});
        let mut object = self.call("PATCH", path, &[MERGE], &patch).await;
        assert_eq!(object["metadata"]["annotations"]["status"], expected("patched"));
        assert_eq!(object["spec"], before["spec"], "{}", self.name);
        object["metadata"]["annotations"]["status"] = json!("updated");
        let updated = self.call("PUT", path, &[], &object).await;
        assert_eq!(updated["metadata"]["annotations"]["status"], expected("updated"));
    }

    /// Deletes one object by name and the rest as a collection, where supported. Also removes finalizers, since no controllers run.
    async fn end(&self, names: &[&str]) {
        self.call("DELETE", &format!("/{}", names[0]), &[], &Value::Null).await;
        if self.has("deletecollection") {
            self.call("DELETE", &format!("?{CHOSEN}"), &[], &Value::Null).await;
        } else {
            for name in &names[1..] {
                self.call("DELETE", &format!("/{name}"), &[], &Value::Null).await;
            }
        }
        for mut kept in self.chosen().await {
            let path = format!("/{}", object::name(&kept));
            if self.name == "namespaces" {
                kept["spec"]["finalizers"] = json!([]);
                self.call("PUT", &format!("{path}/finalize"), &[], &kept).await;
            } else {
                let bare = json!({"metadata": {"finalizers": null}});
                self.call("PATCH", &path, &[MERGE], &bare).await;
            }
        }
        assert_eq!(self.chosen().await, [] as [Value; 0], "{}", self.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_supports_its_full_lifecycle() {
    let server = server().await;
    let (_, _, groups) = server.get("/apis", &[]).await;
    let groups = parsed(&groups)["groups"].as_array().expect("groups").clone();
    let versions = groups.iter().map(|group| {
        assert_eq!(group["preferredVersion"], group["versions"][0], "the first is preferred");
        format!("/apis/{}", group["preferredVersion"]["groupVersion"].as_str().expect("a version"))
    });
    let mut lives = 0;
    for path in ["/api/v1".to_owned()].into_iter().chain(versions) {
        let (_, _, list) = server.get(&path, &[]).await;
        let rows = parsed(&list)["resources"].as_array().expect("resources").clone();
        for row in &rows {
            let name = row["name"].as_str().expect("a name");
            let below = rows.iter().filter_map(|row| row["name"].as_str()?.split_once('/'));
            let parts: Vec<&str> = below.filter(|it| it.0 == name).map(|it| it.1).collect();
            let space = if row["namespaced"] == true { "/namespaces/default" } else { "" };
            let collection = format!("{path}{space}/{name}");
            let kind = Kind { server: &server, row, name, collection };
            if kind.has("watch") {
                let example_of =
                    if path.ends_with("events.k8s.io/v1") { "events.k8s.io" } else { name };
                let example = match example_of {
                    "podcertificaterequests" => pod_certificate_request(&server).await,
                    other => example(other),
                };
                kind.live(example, &names(name), &parts).await;
                lives += 1;
            }
        }
    }
    assert!(lives > 20, "{lives} kinds");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_autoscaler_is_the_same_in_both_versions() {
    let server = server().await;
    let [old, new] = [1, 2]
        .map(|it| format!("/apis/autoscaling/v{it}/namespaces/default/horizontalpodautoscalers/a"));
    let patch = async |path: &str, patch: Value| {
        server.call("PATCH", path, &[MERGE], &patch.to_string()).await
    };
    let mut object = example("horizontalpodautoscalers");
    (object["apiVersion"], object["kind"]) =
        (json!("autoscaling/v1"), json!("HorizontalPodAutoscaler"));
    object["metadata"]["name"] = json!("a");
    let applying = [("content-type", "application/apply-patch+yaml")];
    for percent in [40, 60] {
        object["spec"]["targetCPUUtilizationPercentage"] = json!(percent);
        let (_, _, text) = server
            .call("PATCH", &format!("{old}?fieldManager=m"), &applying, &object.to_string())
            .await;
        assert_eq!(parsed(&text)["spec"]["targetCPUUtilizationPercentage"], percent, "{text}");
    }
    patch(&new, json!({"spec": {"behavior": {"scaleDown": {"selectPolicy": "Min"}}}})).await;
    patch(&old, json!({"spec": {"targetCPUUtilizationPercentage": 70}})).await;
    let spec = parsed(&server.get(&new, &[]).await.2)["spec"].take();
    assert_eq!(spec["metrics"][0]["resource"]["target"]["averageUtilization"], 70);
    assert_eq!(spec["behavior"]["scaleDown"]["selectPolicy"], "Min");
    for (path, wrong, field) in [
        (&new, json!({"spec": {"minReplicas": 4}}), "spec.maxReplicas"),
        (&new, json!({"spec": {"metrics": [{"type": "External"}]}}), "spec.metrics[0].external"),
        (
            &old,
            json!({"metadata": {"annotations": {"podium.dev/autoscaling-v2": "7"}}}),
            "metadata.annotations",
        ),
    ] {
        let (code, _, text) = patch(path, wrong).await;
        assert!(code == 422 && text.contains(field), "{text}");
    }
    server.stop().await;
}
