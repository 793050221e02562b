//! `podium key rotate store-keys`: each voter re-encrypts its store with a new key and destroys the old key.
//!
//! The request is a higher key number in a Machine annotation, so an offline voter rotates when it returns.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use serde_json::{Value, json};

use super::objects::{MACHINES, text, votes};
use crate::connect::ClusterArgs;
use crate::{output, progress};

const ANNOTATION: &str = "podium.dev/store-key";
/// Timeout for each voter to rewrite its whole store.
const LIMIT: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_millis(250);

/// Options of `podium key rotate store-keys`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Also start encrypting on machines whose previous version cannot read encrypted state. This prevents a rollback to that version.
    #[arg(long = "start-encrypting", alias = "begin")]
    begin: bool,
    #[command(flatten)]
    at: ClusterArgs,
}

/// Requests the rotation and waits for the reachable voters.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.at.api(dir)?;
    for machine in api.items(MACHINES)? {
        if let Some(number) = next_number(&machine, options.begin) {
            let path = format!("{MACHINES}/{}", text(&machine, "/metadata/name"));
            let patch = json!({"metadata": {"annotations": {ANNOTATION: number.to_string()}}});
            api.send("PATCH", &path, &patch)?;
        }
    }
    let done = progress::during("re-encrypting the voters' stores", || {
        progress::until(LIMIT, PAUSE, || {
            let mut machines = api.items(MACHINES)?;
            machines.retain(|it| votes(it) || key(it).is_object());
            Ok(machines.iter().all(|it| !is_due(it) || !is_ready(it)).then_some(machines))
        })
    })?;
    let late = "timed out, but the rotation continues; see status.storeKey of the Machines";
    let machines = done.ok_or_else(|| ExitReason::Late.because(late))?;
    let entry = |it: &Value| json!({"name": it["metadata"]["name"], "storeKey": key(it), "done": is_done(it)});
    let all: Vec<Value> = machines.iter().map(entry).collect();
    output::print_result(&json!({"machines": all}), machines.iter().map(line).collect::<String>())?;
    if machines.iter().all(is_done) { Ok(()) } else { Err(ExitReason::Trouble.because("")) }
}

fn key(machine: &Value) -> &Value {
    &machine["status"]["storeKey"]
}

fn number(machine: &Value) -> u64 {
    key(machine)["number"].as_u64().unwrap_or(0)
}

fn next_number(machine: &Value, begin: bool) -> Option<u64> {
    (key(machine).is_object() || (begin && votes(machine))).then(|| number(machine) + 1)
}

fn is_due(machine: &Value) -> bool {
    let asked = machine["metadata"]["annotations"][ANNOTATION].as_str();
    let asked = asked.and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
    asked > number(machine) || key(machine)["rotating"] == true
}

fn is_done(machine: &Value) -> bool {
    key(machine).is_object() && !is_due(machine)
}

fn line(machine: &Value) -> String {
    let (name, number) = (text(machine, "/metadata/name"), number(machine));
    let words = match key(machine)["sealed"].as_bool() {
        _ if is_due(machine) => {
            "is unreachable, and will rotate its key when it returns".to_owned()
        }
        _ if number == 0 => {
            "is unencrypted to allow a rollback; pass --start-encrypting to encrypt it anyway"
                .to_owned()
        }
        Some(true) => format!("has key {number}, sealed with the machine"),
        Some(false) | None => {
            format!(
                "has key {number}; STATE is not encrypted, so anyone with the disk can read the key"
            )
        }
    };
    format!("{name:8} {words}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(asked: &str, key: &Value) -> Value {
        json!({"metadata": {"name": "n1", "annotations": {ANNOTATION: asked}}, "status": {"voter": true, "storeKey": key}})
    }

    #[test]
    fn unencrypted_voter_rotates_only_with_begin_flag() {
        let clear = machine("", &Value::Null);
        assert_eq!((next_number(&clear, false), next_number(&clear, true)), (None, Some(1)));
        assert!(!is_due(&clear) && !is_done(&clear) && line(&clear).contains("--start-encrypting"));
        assert_eq!(next_number(&json!({"status": {"voter": false}}), true), None);
    }

    #[test]
    fn rotation_completes_when_old_key_is_destroyed() {
        let has = |number, rotating| {
            machine("5", &json!({"number": number, "rotating": rotating, "sealed": true}))
        };
        assert!(is_due(&has(4, false)) && is_due(&has(5, true)) && is_done(&has(5, false)));
        assert_eq!(line(&has(5, false)), "n1       has key 5, sealed with the machine\n");
    }
}
