//! What the removal of a machine would cost, and what it still waits for.

use podium_remedy::remedy;
use podium_types::VoterEligibility;
use podium_types::kinds::core::node::is_witness;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::kinds::podium::machine_operation::RemovalRisk;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;

use super::budget::is_live;
use super::fleet::{Cordon, Member};
use crate::cache::Cache;
use crate::machines::voters::list_candidates;
use crate::volumes::volume_drivers::replicated;

/// Why a machine is not removed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) message: String,
    /// The risks that the user can accept. Empty if the removal is impossible.
    pub(super) risks: Vec<RemovalRisk>,
}

/// The removal of one machine.
pub(super) struct Removal<'a> {
    pub(super) cache: &'a Cache,
    pub(super) members: &'a [Member<'a>],
    pub(super) member: &'a Member<'a>,
    pub(super) accepted: &'a [RemovalRisk],
}

impl Removal<'_> {
    /// Fails if the removal is impossible, or has a risk that is not accepted.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if let Some(message) = self.find_impossibility() {
            return Err(Refusal { message, risks: Vec::new() });
        }
        let name = self.member.name;
        let unreachable = (!self.member.is_healthy).then(|| {
            format!("{name} is not Ready, so its pods start elsewhere even if it still runs them")
        });
        let found = [
            (RemovalRisk::Unreachable, unreachable),
            (RemovalRisk::VolumeLoss, self.describe_lost_volumes()),
            (RemovalRisk::FewerReplicas, self.describe_fewer_replicas()),
            (RemovalRisk::FewerVoters, self.describe_fewer_voters()),
        ];
        let (risks, messages): (Vec<_>, Vec<_>) = found
            .into_iter()
            .filter(|(risk, _)| !self.accepted.contains(risk))
            .filter_map(|(risk, message)| Some((risk, message?)))
            .unzip();
        if risks.is_empty() { Ok(()) } else { Err(Refusal { message: messages.join("; "), risks }) }
    }

    /// Describes the vote or the replica that has not moved yet.
    pub(super) fn find_wait(&self) -> Option<String> {
        let name = self.member.name;
        if self.member.is_voter {
            return Some(format!("{name} is still a voter"));
        }
        // The replicas of an unreachable machine are rebuilt after its removal.
        if !self.member.is_healthy {
            return None;
        }
        let volume = self.list_volumes().find(|volume| {
            let possible_count = self.count_possible_replicas(volume);
            self.count_in_sync_elsewhere(volume) < possible_count
        })?;
        Some(format!("the replica of {} is being moved", volume.spec.claim))
    }

    fn find_impossibility(&self) -> Option<String> {
        let name = self.member.name;
        let Some(other) = self.others_with_pods().min_by_key(|other| !other.is_healthy) else {
            let apart = if self.others().next().is_some() { " that is not a witness" } else { "" };
            return Some(format!("{name} is the only machine{apart}"));
        };
        if self.member.is_voter && self.count_other_voters() == 0 && !self.has_successor() {
            return Some(remedy!(
                "{name} is the only voter, and no healthy machine is eligible to replace it: run `podium machine promote {candidate}`",
                name,
                candidate = other.name
            ).to_string());
        }
        let volume = self.list_volumes().find(|volume| {
            self.member.is_healthy
                && (1..volume.min_in_sync()).contains(&self.count_possible_replicas(volume))
        })?;
        Some(format!(
            "{} needs {} replicas to accept writes: add a machine first",
            volume.spec.claim,
            volume.min_in_sync()
        ))
    }

    fn describe_fewer_voters(&self) -> Option<String> {
        if !self.member.is_voter || self.has_successor() {
            return None;
        }
        let consequence = match self.count_other_voters() {
            0 | 1 => "one machine will have the only copy of the cluster's state",
            2 => "the failure of either remaining voter will stop all changes to the cluster",
            _ => "the cluster will tolerate the failure of fewer voters",
        };
        Some(format!(
            "no eligible machine can replace the voter {}, so {consequence}",
            self.member.name
        ))
    }

    fn describe_fewer_replicas(&self) -> Option<String> {
        let short = self.list_volumes().filter(|volume| {
            (1..volume.spec.replicas as usize).contains(&self.count_possible_replicas(volume))
        });
        let claims: Vec<&str> = short.map(|volume| volume.spec.claim.as_str()).collect();
        (!claims.is_empty())
            .then(|| format!("no machine can take the replica of {}", claims.join(", ")))
    }

    fn describe_lost_volumes(&self) -> Option<String> {
        let name = self.member.name;
        let allotments = self.cache.all::<Allotment>().map(|(_, allotment)| allotment);
        let stored = allotments.filter(|allotment| {
            is_live(&allotment.metadata)
                && allotment.spec.node_name == name
                && allotment.spec.is_on_node()
                && allotment.status.was_created()
        });
        let mut lost: Vec<String> = stored
            .map(|allotment| match allotment.spec.snapshot {
                true => format!("a snapshot of {}", allotment.spec.claim),
                false => allotment.spec.claim.clone(),
            })
            .collect();
        let unmovable = self.list_volumes().filter(|volume| {
            let can_be_copied = self.member.is_healthy && self.count_possible_replicas(volume) > 0;
            self.count_in_sync_elsewhere(volume) == 0 && !can_be_copied
        });
        lost.extend(unmovable.map(|volume| volume.spec.claim.clone()));
        (!lost.is_empty())
            .then(|| format!("{name} has the only up-to-date copy of {}", lost.join(", ")))
    }

    fn others(&self) -> impl Iterator<Item = &Member<'_>> {
        self.members.iter().filter(|other| other.name != self.member.name)
    }

    /// The other machines, apart from witnesses.
    fn others_with_pods(&self) -> impl Iterator<Item = &Member<'_>> {
        self.others()
            .filter(|other| !self.cache.node(other.name).is_some_and(|node| is_witness(node)))
    }

    /// The number of voters that remain without a successor. A witness votes only among three or more.
    fn count_other_voters(&self) -> usize {
        match self.others().filter(|other| other.is_voter).count() {
            0..=2 => self.others_with_pods().filter(|other| other.is_voter).count(),
            count => count,
        }
    }

    /// Whether a worker can be promoted in this machine's place.
    fn has_successor(&self) -> bool {
        list_candidates(self.cache).iter().any(|candidate| {
            let is_worker =
                self.others().any(|other| other.name == candidate.name && !other.is_voter);
            let is_eligible = matches!(
                candidate.voting,
                Some(VoterEligibility::Preferred | VoterEligibility::Allowed)
            );
            let has_role = !candidate.is_witness || self.count_other_voters() >= 2;
            is_worker && is_eligible && has_role && candidate.is_healthy && !candidate.failing
        })
    }

    /// The replicated volumes with a replica on the machine, apart from those in the trash.
    fn list_volumes(&self) -> impl Iterator<Item = &ReplicatedVolume> {
        let name = self.member.name;
        replicated::volumes_on_node(self.cache, name).filter(move |volume| {
            is_live(&volume.metadata)
                && volume.spec.members().any(|replica| replica.node_name == name)
        })
    }

    fn count_in_sync_elsewhere(&self, volume: &ReplicatedVolume) -> usize {
        let is_elsewhere =
            |node: &str| self.others().any(|other| other.name == node && other.is_healthy);
        volume.in_sync().filter(|replica| is_elsewhere(&replica.node_name)).count()
    }

    /// The number of replicas that the other healthy machines can hold, up to the desired number.
    fn count_possible_replicas(&self, volume: &ReplicatedVolume) -> usize {
        let holders = self.others_with_pods().filter(|other| {
            let has_replica = volume.spec.members().any(|replica| replica.node_name == other.name);
            other.is_healthy && (has_replica || other.cordon == Cordon::No)
        });
        holders.take(volume.spec.replicas as usize).count()
    }
}
