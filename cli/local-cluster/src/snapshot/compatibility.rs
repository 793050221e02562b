//! What must be the same where a snapshot is loaded. A machine's memory holds a kernel in the midst of its work: it does not
//! notice that something else is under it, it breaks.

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

use super::LoadOptions;
use crate::accelerator::Accelerator;
use crate::boot::OsImage;
use crate::cluster::GATEWAY;
use crate::layout::Layout;
use crate::registry;
use crate::vm::qemu_version;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct HostRequirements {
    /// [`OsImage::digest`].
    os_image: String,
    /// Another version may have other devices.
    qemu: String,
    pub(super) accelerator: Accelerator,
    processor: Option<String>,
    /// PEM of the authority that the machines believe of the registry; without it there is none.
    pub(super) registry_authority: Option<String>,
}

impl HostRequirements {
    /// What there is; `registry` says where the registry is, if there is one.
    pub(super) fn of(
        image: &OsImage,
        accelerator: Accelerator,
        registry: Option<&Layout>,
    ) -> anyhow::Result<Self> {
        let authority = |layout: &Layout| registry::authority(&layout.registry(), GATEWAY);
        Ok(Self {
            os_image: image.digest()?,
            qemu: qemu_version()?,
            accelerator,
            processor: accelerator.processor(),
            registry_authority: registry.map(authority).transpose()?,
        })
    }

    pub(super) fn check(&self, options: &LoadOptions) -> anyhow::Result<()> {
        let image = OsImage::open(&options.image)?;
        let registry = self.registry_authority.is_some().then_some(&options.layout);
        self.compare(&Self::of(&image, self.accelerator, registry)?)?;
        if self.accelerator == Accelerator::Kvm {
            let (accelerator, reason) = Accelerator::detect(&image.kernel());
            ensure!(
                accelerator == Accelerator::Kvm,
                "it was saved under KVM, and here is {reason}"
            );
        }
        Ok(())
    }

    fn compare(&self, here: &Self) -> anyhow::Result<()> {
        if self.os_image != here.os_image {
            bail!("its machines have booted another image than the one that is here");
        }
        ensure!(self.qemu == here.qemu, "it was saved by {}, and here is {}", self.qemu, here.qemu);
        if self.processor != here.processor {
            let name = |it: &Option<String>| it.clone().unwrap_or_else(|| "another".to_owned());
            let (saved, here) = (name(&self.processor), name(&here.processor));
            bail!("it was saved on the processor {saved}, and here is {here}");
        }
        if self.registry_authority != here.registry_authority {
            bail!("its machines trust another registry than the one that is here");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_is_named() {
        let saved = HostRequirements {
            os_image: "one".to_owned(),
            qemu: "QEMU 7.2".to_owned(),
            accelerator: Accelerator::Kvm,
            processor: Some("EPYC".to_owned()),
            registry_authority: None,
        };
        assert!(saved.compare(&saved).is_ok());
        let other = |word: &str| Some(word.to_owned());
        for (here, words) in [
            (HostRequirements { os_image: "two".to_owned(), ..saved.clone() }, "another image"),
            (
                HostRequirements { qemu: "QEMU 9".to_owned(), ..saved.clone() },
                "by QEMU 7.2, and here is QEMU 9",
            ),
            (
                HostRequirements { processor: other("Xeon"), ..saved.clone() },
                "EPYC, and here is Xeon",
            ),
            (
                HostRequirements { registry_authority: other("PEM"), ..saved.clone() },
                "another registry",
            ),
        ] {
            let error = saved.compare(&here).expect_err(words);
            assert!(error.to_string().contains(words), "{error}");
        }
    }
}
