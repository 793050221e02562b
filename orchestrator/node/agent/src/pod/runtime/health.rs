//! Runs the image's `HEALTHCHECK` for the probes that stand for it.

use std::time::Instant;

use podium_pod_lifecycle::{Instance, ProbeKind, ProbeOutcome};
use serde_json::Value;

use super::PodRuntime;
use crate::probes::image_health::Health;
use crate::probes::{self, Target};

impl PodRuntime {
    /// Answers a probe with the image's `HEALTHCHECK`. A startup probe runs the check each time. Other probes run it
    /// only when its own interval has passed, and report the accumulated result. An image without a check is healthy.
    pub(super) async fn check_image_health(
        &self,
        instance: &Instance,
        kind: ProbeKind,
        overrides: &Value,
        target: &Target<'_>,
    ) -> ProbeOutcome {
        let Some(mut health) = self.find_health(instance, overrides, target).await else {
            return ProbeOutcome::Unknown("the container's image is not on the node".to_owned());
        };
        let outcome = match health.probe.clone() {
            None => ProbeOutcome::Success,
            Some(probe) if kind == ProbeKind::Startup => probes::run(&probe, target).await,
            Some(probe) if health.is_due(Instant::now()) => {
                health.record(&probes::run(&probe, target).await, Instant::now());
                health.outcome()
            }
            Some(_) => health.outcome(),
        };
        self.with_state(|state| {
            state.health.insert(instance.container.clone(), (instance.attempt, health))
        });
        outcome
    }

    /// Returns an instance's health check state, or a new one from its image. `None` if the image is not available.
    async fn find_health(
        &self,
        instance: &Instance,
        overrides: &Value,
        target: &Target<'_>,
    ) -> Option<Health> {
        let cached = self.with_state(|state| state.health.get(&instance.container).cloned());
        if let Some((attempt, health)) = cached
            && attempt == instance.attempt
        {
            return Some(health);
        }
        let image = match self.with_state(|state| state.images.get(&instance.container).cloned()) {
            Some(image) => image,
            // An earlier process of the node started the container.
            None => {
                let reference = target.container.image.as_deref()?;
                self.host.env.images.get(reference, &self.credentials()).await.ok()??
            }
        };
        Some(Health::new(&image.health_check.unwrap_or_default(), overrides))
    }
}
