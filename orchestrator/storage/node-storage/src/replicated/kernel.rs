//! A keeper's words in those of `podium_disks`. All of it blocks, and none of it decides.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_agent::DriverError;
use podium_disks::Order;
use podium_disks::mirror::{self, MODULES, Mirror, Place, Resync};
use podium_replicated_volumes::{GateWork, Leg, LegState, Observed, Open, Work};
use podium_types::kinds::podium::replicated_volume::{CopyOffer, REPLICATED_DRIVER};

use super::Replicator;
use crate::{need_module, told};

/// Has a file for each block volume that pods may have. The kernel shows that only of file systems.
const GIVEN: &str = "/run/podium/given-devices";
/// The length of one seeding step, which is how long a mount or a snapshot may have to wait for a rebuild.
const SEED_STEP: Duration = Duration::from_millis(500);

/// How pods are to have the volume.
#[derive(Debug, Clone, Default)]
pub(super) struct Mounting {
    pub(super) block: bool,
    pub(super) options: Vec<String>,
}

impl Replicator {
    pub(super) fn observe(&self, handle: &str) -> Result<Observed, DriverError> {
        let seen = self.disks.mirror(handle).and_then(|it| it.observe()).map_err(told)?;
        let open = seen.open.map(|open| Open {
            width: open.width as usize,
            bytes: open.bytes,
            mounted: open.mounted || Path::new(GIVEN).join(handle).exists(),
            legs: open.legs.into_iter().map(|(id, it)| (id, leg(it))).collect(),
        });
        Ok(Observed { bytes: seen.bytes, offer: seen.offer, open })
    }

    /// Of [`Work::Mount`] it gives the folder or the device.
    pub(super) fn work(
        &self,
        handle: &str,
        work: &Work,
        mounting: &Mounting,
    ) -> Result<Option<PathBuf>, DriverError> {
        let (disks, mirror) = (&self.disks, self.disks.mirror(handle).map_err(told)?);
        if matches!(work, Work::Offer | Work::Open { .. }) {
            MODULES.into_iter().try_for_each(need_module)?;
        }
        if matches!(work, Work::Open { .. } | Work::Unmount | Work::Close) {
            take_back(handle)?;
        }
        let (name, disk, source) = (handle, "", "");
        let plain =
            Order { name, bytes: 0, block: false, snapshot: false, copy: false, disk, source };
        let done = match work {
            Work::Make { bytes, block, disk, source } => {
                let (bytes, block) = (*bytes, *block);
                disks.make(&Order { bytes, block, copy: true, disk, source, ..plain }).map(drop)
            }
            Work::CopyOut { name, block } => disks
                .make(&Order { name, block: *block, snapshot: true, source: handle, ..plain })
                .map(drop),
            Work::Enlarge(bytes) => disks.grow(handle, *bytes).map(drop),
            Work::Erase => disks.erase(handle),
            Work::Offer => mirror.offer(self.address, &secret()?),
            Work::Fence => mirror.fence(),
            Work::Open { own, width } => mirror.open(*own, *width as u32),
            Work::Join { leg, offer, whole } => {
                let place = offer.as_ref().map_or(Ok(Place::Own), |offer| self.place(offer))?;
                mirror.join(*leg, &place, if *whole { Resync::Whole } else { Resync::Partial })
            }
            Work::Seed(leg) => mirror.seed(*leg, SEED_STEP),
            Work::SetWidth(width) => mirror.set_width(*width as u32),
            Work::Grow(bytes) => mirror.grow(*bytes),
            Work::Freeze => mirror.freeze(),
            Work::Thaw => mirror.thaw(),
            Work::Mount => return give(&mirror, handle, mounting).map(Some),
            Work::Unmount => mirror.unmount(),
            Work::Close => mirror.close(),
        };
        done.map(|()| None).map_err(told)
    }

    pub(super) fn work_on_gate(&self, handle: &str, work: &GateWork) -> Result<(), DriverError> {
        let mirror = self.disks.mirror(handle).map_err(told)?;
        match work {
            GateWork::Heal(leg, offer) => mirror.heal(*leg, &self.place(offer)?).map_err(told),
            GateWork::GiveUp(leg) => mirror.give_up(*leg).map_err(told),
            GateWork::Abandon => mirror.abandon().map_err(told),
            GateWork::Kill(why) => {
                let agent = self.agent.get();
                let agent =
                    agent.ok_or_else(|| DriverError("the agent has not started".to_owned()))?;
                agent.fence(REPLICATED_DRIVER, handle, why)
            }
        }
    }

    fn place(&self, offer: &CopyOffer) -> Result<Place, DriverError> {
        let address = offer.address.parse();
        let address =
            address.map_err(|_| DriverError(format!("{:?} is no address", offer.address)))?;
        Ok(Place::Offered { address, offer: offer.name.clone(), patience: self.timings.silence })
    }
}

fn leg(leg: mirror::Leg) -> Leg {
    let state = match leg.state {
        mirror::LegState::Held => LegState::Held,
        mirror::LegState::Syncing { left_bytes } => LegState::Syncing { left_bytes },
        mirror::LegState::Seeding { left_bytes } => LegState::Seeding { left_bytes },
        mirror::LegState::InSync => LegState::InSync,
        mirror::LegState::Failed => LegState::Failed,
    };
    Leg { offer: leg.offer, connected: leg.connected, state }
}

/// The name of an offer, which is all that lets anybody in.
fn secret() -> Result<String, DriverError> {
    let mut random = [0; 16];
    getrandom::fill(&mut random)
        .map_err(|error| DriverError(format!("no random bytes: {error}")))?;
    Ok(format!("{:032x}", u128::from_le_bytes(random)))
}

fn give(mirror: &Mirror<'_>, handle: &str, mounting: &Mounting) -> Result<PathBuf, DriverError> {
    if !mounting.block {
        return mirror.mount(&mounting.options).map_err(told);
    }
    let (device, mark) = (mirror.device().map_err(told)?, Path::new(GIVEN).join(handle));
    let marked = fs::create_dir_all(GIVEN).and_then(|()| fs::write(&mark, ""));
    marked.map(|()| device).map_err(DriverError::of("write", &mark))
}

fn take_back(handle: &str) -> Result<(), DriverError> {
    let mark = Path::new(GIVEN).join(handle);
    match fs::remove_file(&mark) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(DriverError::of("remove", &mark)),
    }
}
