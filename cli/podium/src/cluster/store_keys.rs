//! `podium key rotate store-keys`: each voter re-encrypts its store with a new key and destroys the old key.
//!
//! The request is a higher key number in a Machine annotation, so an offline voter rotates when it returns.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use podium_client::exit::ExitReason;
use serde_json::{Value, json};

use super::objects::{MACHINES, Machine, list_machines};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

const ANNOTATION: &str = "podium.dev/store-key";
/// Timeout for each voter to rewrite its whole store.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Options of `podium key rotate store-keys`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Also start encrypting on machines whose previous version cannot read encrypted state. This prevents a rollback to that version.
    #[arg(long = "start-encrypting", alias = "begin")]
    begin: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Requests the rotation and waits for the reachable voters.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    for machine in list_machines(&api)? {
        if let Some(number) = choose_next_number(&machine, options.begin) {
            let patch = json!({"metadata": {"annotations": {ANNOTATION: number.to_string()}}});
            api.send("PATCH", &format!("{MACHINES}/{}", machine.name()), &patch)?;
        }
    }
    let voters = progress::during("re-encrypting the voters' stores", || {
        progress::until(TIMEOUT, POLL_INTERVAL, || {
            let voters = list_voters(&api)?;
            let is_waiting = voters.iter().any(|machine| is_due(machine) && machine.is_ready());
            Ok((!is_waiting).then_some(voters))
        })
    })?;
    let timeout_message =
        "timed out, but the rotation continues; see status.storeKey of the Machines";
    let voters = voters.ok_or_else(|| ExitReason::Late.because(timeout_message))?;
    let entries: Vec<Value> = voters.iter().map(to_json).collect();
    output::print_result(
        &json!({"machines": entries}),
        voters.iter().map(format_line).collect::<String>(),
    )?;
    if voters.iter().all(is_done) { Ok(()) } else { Err(ExitReason::Trouble.because("")) }
}

/// Lists the voters, and other machines that still have an encrypted store.
fn list_voters(api: &Api) -> anyhow::Result<Vec<Machine>> {
    let mut machines = list_machines(api)?;
    machines.retain(|machine| machine.has_store() || machine.status.store_key.is_some());
    Ok(machines)
}

fn to_json(machine: &Machine) -> Value {
    json!({"name": machine.name(), "storeKey": machine.status.store_key, "done": is_done(machine)})
}

/// Returns 0 for an unencrypted store.
fn key_number(machine: &Machine) -> i64 {
    machine.status.store_key.as_ref().map_or(0, |key| key.number)
}

fn choose_next_number(machine: &Machine, start_encrypting: bool) -> Option<i64> {
    let needs_key = machine.status.store_key.is_some() || (start_encrypting && machine.has_store());
    needs_key.then(|| key_number(machine) + 1)
}

fn is_due(machine: &Machine) -> bool {
    // An annotation that is not a number requests nothing.
    let requested =
        machine.metadata.annotation(ANNOTATION).and_then(|number| number.parse::<i64>().ok());
    requested.is_some_and(|number| number > key_number(machine))
        || machine.status.store_key.as_ref().is_some_and(|key| key.rotating)
}

fn is_done(machine: &Machine) -> bool {
    machine.status.store_key.is_some() && !is_due(machine)
}

/// Describes the encryption of a voter's store. Key number 0 means that it is not encrypted.
fn format_line(machine: &Machine) -> String {
    let number = key_number(machine);
    let state = if is_due(machine) {
        "is unreachable, and will rotate its key when it returns".to_owned()
    } else if number == 0 {
        "is unencrypted to allow a rollback; pass --start-encrypting to encrypt it anyway"
            .to_owned()
    } else if machine.status.store_key.as_ref().is_some_and(|key| key.sealed) {
        format!("has key {number}, sealed with the machine")
    } else {
        format!(
            "has key {number}; STATE is not encrypted, so anyone with the disk can read the key"
        )
    };
    format!("{:8} {state}\n", machine.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::decode;

    fn machine(asked: &str, key: &Value) -> Machine {
        decode(&json!({"metadata": {"name": "n1", "annotations": {ANNOTATION: asked}}, "status": {"voter": true, "storeKey": key}})).unwrap()
    }

    #[test]
    fn unencrypted_voter_rotates_only_with_begin_flag() {
        let clear = machine("", &Value::Null);
        assert_eq!(
            (choose_next_number(&clear, false), choose_next_number(&clear, true)),
            (None, Some(1))
        );
        assert!(
            !is_due(&clear)
                && !is_done(&clear)
                && format_line(&clear).contains("--start-encrypting")
        );
        assert_eq!(
            choose_next_number(&decode(&json!({"status": {"voter": false}})).unwrap(), true),
            None
        );
    }

    #[test]
    fn rotation_completes_when_old_key_is_destroyed() {
        let has = |number, rotating| {
            machine("5", &json!({"number": number, "rotating": rotating, "sealed": true}))
        };
        assert!(is_due(&has(4, false)) && is_due(&has(5, true)) && is_done(&has(5, false)));
        assert_eq!(format_line(&has(5, false)), "n1       has key 5, sealed with the machine\n");
    }
}
