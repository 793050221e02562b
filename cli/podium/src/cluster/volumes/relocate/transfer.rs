//! Has the cluster copy and verify one volume, and continues after outages.

use std::time::Duration;

use anyhow::{Context as _, bail};
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderValue};
use podium_backup::wire::{self, File, MoveEvent, VolumeMove};
use podium_client::exit::ExitReason;
use serde_json::Value;

use super::record::Move;
use crate::cluster::backup::delivery::{Outage, describe_disconnect, format_path};
use crate::connect::{Api, api};
use crate::progress;

/// The cluster sends an event every second.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);
const ERASE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A volume is closed a moment after its last pod is gone. Until this has passed, waiting for that is not an outage.
const CLOSING_TIME: Duration = Duration::from_secs(15);

/// Makes a verified copy, and creates its Allotment or ReplicatedVolume.
pub(super) fn copy(api: &Api, planned: &Move) -> anyhow::Result<()> {
    let name = planned.claim_name();
    let attempt = || progress::during(&format!("moving {name}"), || transfer(api, planned));
    // Pods may have written to the old volume since an earlier run made a copy.
    discard_storage(api, planned)?;
    if attempt().with_context(|| format!("cannot copy {name}"))? == MoveEvent::Differs {
        progress::note(format!(
            "{name} has changed since an earlier run, so the copy starts again"
        ));
        discard_file(api, planned)?;
        if attempt().with_context(|| format!("cannot copy {name}"))? == MoveEvent::Differs {
            discard_file(api, planned)?;
            bail!("the copy of {name} on {} differs from the original", planned.machine);
        }
    }
    planned.record(api)
}

/// Erases a copy that has an Allotment or ReplicatedVolume. No claim has used it.
pub(super) fn discard_storage(api: &Api, planned: &Move) -> anyhow::Result<()> {
    let path = planned.storage_path();
    if api.find(&path)?.is_none() {
        return Ok(());
    }
    api.send("DELETE", &path, &Value::Null)?;
    let is_gone = || Ok(api.find(&path)?.is_none().then_some(()));
    progress::until(ERASE_TIMEOUT, POLL_INTERVAL, is_gone)?.ok_or_else(|| {
        ExitReason::Late.because(format!("{} has not erased an earlier copy", planned.machine))
    })
}

/// Erases a complete file. A machine erases only what an object asks it to.
fn discard_file(api: &Api, planned: &Move) -> anyhow::Result<()> {
    api.send("POST", planned.storage_collection(), &planned.build_storage())?;
    discard_storage(api, planned)
}

/// Returns `Verified` or `Differs`.
fn transfer(api: &Api, planned: &Move) -> anyhow::Result<MoveEvent> {
    let mut outage = Outage::default();
    let mut furthest = 0;
    let started = std::time::Instant::now();
    loop {
        let before = furthest;
        match follow(api, planned, &mut furthest) {
            Ok(result) => return Ok(result),
            Err(error)
                if ExitReason::of(&error) == ExitReason::Trouble
                    && started.elapsed() < CLOSING_TIME =>
            {
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(error) => {
                if furthest > before {
                    outage = Outage::default();
                }
                outage.wait(error)?;
            }
        }
    }
}

/// Makes one request, and shows its progress. Raises `furthest` to the offset that the copy has reached.
fn follow(api: &Api, planned: &Move, furthest: &mut u64) -> anyhow::Result<MoveEvent> {
    let request = VolumeMove {
        source: planned.source.clone(),
        machine: planned.machine.clone(),
        file: File {
            name: planned.handle.clone(),
            bytes: planned.bytes,
            block: planned.is_block(),
            snapshot: false,
            disk: planned.disk.clone(),
        },
        replica: planned.class.replicas.is_some(),
    };
    let path = format_path(wire::MOVE, &serde_json::to_string(&request)?);
    let headers = HeaderMap::from_iter([(CONTENT_LENGTH, HeaderValue::from(0))]);
    let exchange = api.begin("POST", &path, headers, Some(EVENT_TIMEOUT))?;
    let mut events = match exchange.events().map_err(describe_disconnect)? {
        Ok(events) => events,
        Err(response) => bail!(api::text(&response)?),
    };
    let show = |verb: &str, offset: u64| {
        let detail = format!("{verb} {} of {} MiB", offset >> 20, planned.bytes >> 20);
        progress::set_detail("move", &detail);
    };
    while let Some(event) = events.next_event().map_err(describe_disconnect)? {
        match serde_json::from_value(event)? {
            MoveEvent::Copying(offset) => {
                *furthest = offset.max(*furthest);
                show("copied", offset);
            }
            MoveEvent::Verifying(offset) => show("verified", offset),
            MoveEvent::Interrupted(cause) => return Err(ExitReason::Trouble.because(cause)),
            MoveEvent::Failed(cause) => bail!(cause),
            result @ (MoveEvent::Verified | MoveEvent::Differs) => return Ok(result),
        }
    }
    Err(describe_disconnect(anyhow::anyhow!("the response has ended")))
}
