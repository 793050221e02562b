//! Prints a project as `docker compose config` does: with typed values, without defaults, and with `$` escaped.

use serde_json::{Value as Json, json};

use crate::document::{Node, Value};
use crate::scalars::{format_duration, parse_bytes, parse_duration, parse_flag};

/// Mappings whose keys are chosen by the user, and whose values are strings.
const FREE_FORM: [&str; 7] =
    ["annotations", "args", "driver_opts", "environment", "labels", "options", "sysctls"];
/// Mappings from names to definitions.
const NAMED: [&str; 7] =
    ["services", "networks", "volumes", "secrets", "configs", "depends_on", "ulimits"];

pub(super) fn render(root: &Node) -> Json {
    render_value("", root)
}

/// Renders a node as `docker compose config` does. `key` is the key that holds the node, and determines its type; it is
/// empty for list items and named definitions.
fn render_value(key: &str, node: &Node) -> Json {
    match &node.value {
        Value::Map(_) if FREE_FORM.contains(&key) || key.starts_with("x-") => render_verbatim(node),
        Value::Map(map) if NAMED.contains(&key) => {
            // A ulimit that is a single value is a number, like its field `soft`.
            let item_key = if key == "ulimits" { "soft" } else { "" };
            map.iter().map(|(name, item)| (name.clone(), render_value(item_key, item))).collect()
        }
        Value::Map(map) => {
            // The loader's internal keys start with `#`.
            let fields = map.iter().filter(|(key, _)| !key.starts_with('#'));
            let fields = fields.map(|(key, field)| (key.clone(), render_value(key, field)));
            fields.filter(|(key, value)| !is_omitted(key, value)).collect()
        }
        Value::List(items) => {
            let mut items: Vec<Json> = items.iter().map(|item| render_value("", item)).collect();
            if key == "extra_hosts" {
                items.sort_by_key(Json::to_string);
            }
            items.into()
        }
        _ => node
            .as_text()
            .and_then(|text| convert_scalar(key, &text, node))
            .unwrap_or_else(|| render_verbatim(node)),
    }
}

/// Converts a scalar to the type and notation that `docker compose config` prints for `key`. `text` is the text of
/// `node`. Returns `None` if the value is to be printed unchanged.
fn convert_scalar(key: &str, text: &str, node: &Node) -> Option<Json> {
    match key {
        "attach" | "attachable" | "create_host_path" | "disable" | "enable_ipv4"
        | "enable_ipv6" | "external" | "init" | "internal" | "no_cache" | "nocopy"
        | "oom_kill_disable" | "privileged" | "pull" | "read_only" | "required" | "stdin_open"
        | "tty" => parse_flag(text).map(Json::from),
        "cpu_count"
        | "cpu_period"
        | "cpu_quota"
        | "cpu_shares"
        | "hard"
        | "max_attempts"
        | "max_replicas_per_node"
        | "oom_score_adj"
        | "parallelism"
        | "pids"
        | "pids_limit"
        | "priority"
        | "replicas"
        | "retries"
        | "scale"
        | "soft"
        | "target" => text.parse::<i64>().ok().map(Json::from),
        "cpus" => text
            .parse::<i64>()
            .map(Json::from)
            .ok()
            .or_else(|| text.parse::<f64>().ok().map(Json::from)),
        "mem_limit" | "mem_reservation" | "memory" | "memswap_limit" | "shm_size" | "size" => Some(
            parse_bytes(text).map_or_else(|| text.to_owned(), |bytes| bytes.to_string()).into(),
        ),
        "delay" | "interval" | "monitor" | "start_interval" | "start_period"
        | "stop_grace_period" | "timeout" | "window" => {
            parse_duration(text).map(|duration| format_duration(duration).into())
        }
        "mode" => {
            if let Value::Integer(mode) = node.value {
                Some(format!("0{mode:o}").into())
            } else {
                None
            }
        }
        "gid" | "uid" | "user" => Some(text.replace('$', "$$").into()),
        _ => None,
    }
}

/// Whether `docker compose config` leaves a field out. It omits null, false and empty values, except for the keys
/// listed here.
fn is_omitted(key: &str, value: &Json) -> bool {
    match value {
        Json::Null => true,
        Json::Bool(flag) => {
            !flag
                && !["attach", "create_host_path", "enable_ipv4", "enable_ipv6", "init", "required"]
                    .contains(&key)
        }
        Json::String(text) => text.is_empty(),
        Json::Array(items) => items.is_empty() && !["command", "entrypoint"].contains(&key),
        Json::Object(map) => {
            map.is_empty()
                && key != "services"
                && (NAMED.contains(&key) || FREE_FORM.contains(&key))
        }
        Json::Number(_) => false,
    }
}

fn render_verbatim(node: &Node) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Bool(flag) => json!(flag),
        Value::Integer(number) => json!(number),
        Value::Float(number) => json!(number),
        Value::Text(text) => text.replace('$', "$$").into(),
        Value::List(items) => items.iter().map(render_verbatim).collect(),
        Value::Map(map) => {
            map.iter().map(|(key, item)| (key.clone(), render_verbatim(item))).collect()
        }
    }
}
