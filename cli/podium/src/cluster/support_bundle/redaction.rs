//! Decides which text goes into a support bundle. Text that users write is removed unless its field is listed here.

use serde_json::Value;

const REDACTED: &str = "(redacted)";
/// Fields that hold names, enumerations, addresses and times.
const SAFE_FIELDS: &str = "acquireTime add apiVersion claimName component containerID creationTimestamp deletionTimestamp dnsPolicy \
    driver drop effect eventTime fieldPath finalizers finishedAt firstTimestamp generateName holderIdentity host hostIP hostname image \
    imageID imagePullPolicy ip key kind lastObservedTime lastProbeTime lastTimestamp lastTransitionTime medium mountPath \
    mountPropagation name namespace nodeName nominatedNodeName operator phase podIP port preemptionPolicy priorityClassName protocol \
    qosClass reason renewTime reportingComponent reportingInstance resourceVersion restartPolicy runtimeClassName schedulerName scheme \
    secretName serviceAccountName sizeLimit startTime startedAt status subdomain type uid";
/// Fields that hold only labels, selectors and quantities.
const SAFE_TREES: &str = "affinity allocatedResources labels nodeSelector overhead resources tolerations topologySpreadConstraints";
/// Maps whose keys users choose, so that a key says nothing about its value.
const USER_MAPS: &str = "annotations options volumeAttributes";
/// Reasons whose messages quote neither a command nor its output.
const SAFE_REASONS: &str = "BackOff ContainersNotInitialized ContainersNotReady CrashLoopBackOff Created ErrImagePull Evicted \
    FailedBinding FailedScheduling GatewayFailed HostnameConflict ImagePullBackOff Killing NodeNotReady NodeReady Preempted Pulled \
    Pulling ScalingReplicaSet Scheduled Started SuccessfulCreate SuccessfulDelete Unschedulable";

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

/// Replaces all text in objects that any team can write, except in the fields that are known to be safe. In those, only
/// URLs are redacted.
pub(super) fn user_objects(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(user_objects),
        Value::Object(fields) => {
            fields.remove("managedFields");
            let has_safe_message = fields
                .get("reason")
                .and_then(Value::as_str)
                .is_some_and(|reason| is_listed(SAFE_REASONS, reason));
            for (name, value) in fields {
                let is_text = value.is_string() || value[0].is_string();
                let is_safe = is_listed(SAFE_FIELDS, name) || name == "message" && has_safe_message;
                if is_listed(USER_MAPS, name) {
                    replace_text(value, |_| REDACTED.to_owned());
                } else if is_text && is_safe || is_listed(SAFE_TREES, name) {
                    urls(value);
                } else {
                    user_objects(value);
                }
            }
        }
        scalar => replace_text(scalar, |_| REDACTED.to_owned()),
    }
}

/// Redacts a list of objects whose spec and status describe the machines.
pub(super) fn system_objects(list: &mut Value) {
    let items = list.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten();
    items.filter_map(|item| item.get_mut("metadata")).for_each(user_objects);
    urls(list);
}

/// Removes the user information and the query from every URL.
pub(super) fn urls(value: &mut Value) {
    replace_text(value, |text| text.split(' ').map(redact_url).collect::<Vec<_>>().join(" "));
}

fn redact_url(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let rest = rest.split_once('?').map_or(rest, |(rest, _)| rest);
    format!("{scheme}://{}", rest.rsplit_once('@').map_or(rest, |(_, host)| host))
}

fn replace_text(value: &mut Value, replace: fn(&str) -> String) {
    match value {
        Value::String(text) => *text = replace(text),
        Value::Array(items) => items.iter_mut().for_each(|item| replace_text(item, replace)),
        Value::Object(fields) => fields.values_mut().for_each(|field| replace_text(field, replace)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
