//! Node side of replicated volumes for tests: the production reconciler over a fake kernel that completes operations instantly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_controllers::pod::Pod;
use podium_replicated_volumes::{
    ClusterView, DiskOperation, Identity, IoHoldOperation, MountRequest, ObservedVolume,
    OpenVolume, RaidMember, RaidMemberState, Record, StoreCall, Timings, VolumeReconciler,
};
use podium_types::kind::resources::{ALLOTMENTS, REPLICATED_VOLUMES};
use podium_types::kinds::podium::replicated_volume::{
    REPLICATED_DRIVER, ReplicatedVolume, transition,
};
use podium_types::object::list_at;
use podium_types::{ObjectKey, Step};
use serde_json::json;

use super::cluster::Cluster;
use super::objects::node_key;

const TICK: Duration = Duration::from_millis(250);

/// A test cluster whose nodes host volume replicas.
pub struct ReplicatedCluster {
    pub cluster: Cluster,
    /// Whether resyncs never complete.
    pub is_slow: bool,
    /// Nodes on which file creation and mounting fail.
    pub broken: BTreeSet<String>,
    /// Nodes whose disks complete no writes, so that volumes are neither unstaged nor closed.
    pub hung: BTreeSet<String>,
    /// The largest replica that fits on a node.
    pub size_limits: BTreeMap<String, u64>,
    off: BTreeSet<String>,
    /// The state of each replica, by node and volume handle.
    kept: BTreeMap<(String, String), ReplicaState>,
    /// The names of the Allotments (allocated storage) that have been filled with a snapshot of a replica.
    filled: BTreeSet<String>,
    offers: u32,
}

struct ReplicaState {
    keeper: VolumeReconciler,
    seen: ObservedVolume,
    wish: MountRequest,
}

impl ReplicatedCluster {
    pub fn new(cluster: Cluster) -> Self {
        let (broken, hung, size_limits, off, kept, filled) = Default::default();
        Self { cluster, is_slow: false, broken, hung, size_limits, off, kept, filled, offers: 0 }
    }

    /// Powers a machine off or on. Its files are kept.
    pub fn switch(&mut self, node: &str, is_on: bool) {
        self.cluster.silence(node, !is_on);
        if is_on {
            self.off.remove(node);
            return;
        }
        self.off.insert(node.to_owned());
        let boot = format!("{:?}", self.cluster.now().monotonic);
        for (_, kept) in self.kept.iter_mut().filter(|((on, _), _)| on == node) {
            let seen = ObservedVolume { bytes: kept.seen.bytes, ..ObservedVolume::default() };
            *kept = ReplicaState { seen, ..ReplicaState::new(node, &boot) };
        }
    }

    pub fn run(&mut self, seconds: u64) {
        let end = self.cluster.now().monotonic + Duration::from_secs(seconds);
        while self.cluster.now().monotonic < end {
            self.tick();
        }
    }

    /// Runs until the condition holds, within `limit_seconds`, and returns the elapsed time.
    #[track_caller]
    pub fn until(&mut self, limit_seconds: u64, holds: impl Fn(&Self) -> bool) -> Duration {
        let began = self.cluster.now().monotonic;
        while !holds(self) {
            let is_late = (self.cluster.now().monotonic - began).as_secs() >= limit_seconds;
            assert!(!is_late, "{:#?}", self.cluster.api.list(&REPLICATED_VOLUMES));
            self.tick();
        }
        self.cluster.now().monotonic - began
    }

    /// The nodes that have any volume mounted.
    pub fn mounted(&self) -> Vec<&str> {
        let has =
            |kept: &ReplicaState| kept.seen.open_volume.as_ref().is_some_and(|open| open.mounted);
        self.kept.iter().filter(|(_, kept)| has(kept)).map(|((node, _), _)| node.as_str()).collect()
    }

    /// The number of replica files.
    pub fn files(&self) -> usize {
        self.kept.values().filter(|kept| kept.seen.bytes.is_some()).count()
    }

    fn tick(&mut self) {
        self.cluster.settle_for(TICK);
        for (key, volume) in self.cluster.api.cache().all::<ReplicatedVolume>() {
            for node in volume.spec.copies.iter().map(|it| &it.node_name) {
                let place = (node.clone(), key.name.clone());
                self.kept.entry(place).or_insert_with(|| ReplicaState::new(node, "first"));
            }
        }
        let places: Vec<_> =
            self.kept.keys().filter(|it| !self.off.contains(&it.0)).cloned().collect();
        for place in places {
            let mut kept = self.kept.remove(&place).expect("just seen");
            let is_hung = self.hung.contains(&place.0);
            for member in
                kept.seen.open_volume.iter_mut().flat_map(|open| open.raid_members.values_mut())
            {
                member.completions[1] = is_hung.then_some(0);
            }
            if !is_hung {
                self.follow_pods(&place, &mut kept);
            }
            kept.keeper.observe_cached(self.record(&place));
            while self.reconcile(&place, &mut kept) {}
            self.kept.insert(place, kept);
        }
        self.keep_allotments();
    }

    fn record(&self, (node, handle): &(String, String)) -> Option<Record> {
        let key = ObjectKey::new(REPLICATED_VOLUMES, "", handle);
        let (object, volume) =
            self.cluster.api.cache().get_with_object::<ReplicatedVolume>(&key)?;
        let record = Record { revision: object.revision, volume: Arc::clone(volume) };
        volume.spec.copy_on(node).map(|_| record)
    }

    /// Mimics the node agent: reports an attached volume in use while the node has pods with PVCs.
    fn follow_pods(&mut self, (node, handle): &(String, String), kept: &mut ReplicaState) {
        let name = format!("kubernetes.io/csi/{REPLICATED_DRIVER}^{handle}");
        let Some(object) = self.cluster.api.get(&node_key(node)) else { return };
        let is_listed =
            list_at(&object, &["status", "volumesAttached"]).iter().any(|it| it["name"] == name);
        let has_claims = |pod: &Arc<Pod>| pod.active() && !pod.spec.claims.is_empty();
        let is_used = is_listed && self.cluster.api.cache().pods_on(node).any(has_claims);
        let mut in_use = list_at(&object, &["status", "volumesInUse"]).to_vec();
        if is_used != in_use.contains(&json!(name)) {
            in_use.retain(|it| *it != name);
            in_use.extend(is_used.then(|| json!(name)));
            self.cluster.patch(
                &node_key(node),
                Some("status"),
                json!({"status": {"volumesInUse": in_use}}),
            );
        }
        let record = self.record(&(node.clone(), handle.clone()));
        let is_shared = record.is_some_and(|record| record.volume.spec.export.is_some());
        let wish = if is_used && !is_shared { MountRequest::Mount } else { MountRequest::Unmount };
        if wish != kept.wish {
            kept.wish = wish;
            kept.keeper.request(Some(wish));
        }
    }

    /// Reconciles one replica. Returns whether anything was done.
    fn reconcile(&mut self, place: &(String, String), kept: &mut ReplicaState) -> bool {
        self.update_members(&place.1, &mut kept.seen);
        let (now, cache) = (self.cluster.now(), self.cluster.api.cache());
        let is_away = |node: &str| {
            cache.node(node).is_none_or(|it| !podium_controllers::scheduler::filter::ready(it))
        };
        let around = ClusterView { is_partitioned: &|| false, is_down: &is_away };
        let plan = kept.keeper.plan(&kept.seen, around, now);
        let is_busy =
            plan.store_call.is_some() || plan.disk_operation.is_some() || plan.io_hold.is_some();
        if let Some(call) = plan.store_call {
            self.commit(place, call);
            kept.keeper.store_call_completed(self.record(place), now.monotonic);
        }
        if let Some(work) = plan.disk_operation {
            kept.seen.has_nfs_server |=
                work == DiskOperation::Mount && kept.keeper.served_export().is_some();
            let outcome = self.work(&place.0, work, &mut kept.seen);
            kept.keeper.disk_operation_completed(outcome, now.monotonic);
        }
        if let Some(work) = plan.io_hold {
            work_on_gates(work, &mut kept.seen);
            kept.keeper.io_hold_operation_completed(true, now.monotonic);
        }
        is_busy
    }

    fn commit(&mut self, (node, handle): &(String, String), call: StoreCall) {
        let StoreCall::Commit(Record { revision, volume }, status) = call else { return };
        assert_eq!(transition::check_status(&volume, node, &status), Ok(()));
        let key = ObjectKey::new(REPLICATED_VOLUMES, "", handle);
        let Some(mut object) = self.cluster.api.get(&key) else { return };
        object["metadata"]["resourceVersion"] = json!(revision.to_string());
        object["status"] = json!(status);
        // The write may conflict with the leader's.
        let _ = self.cluster.call(Step::Update { key, subresource: Some("status"), object });
    }

    /// Holds I/O on RAID members whose remote replica is no longer exported.
    fn update_members(&self, handle: &str, seen: &mut ObservedVolume) {
        let legs = seen.open_volume.iter_mut().flat_map(|open| open.raid_members.values_mut());
        for leg in legs.filter(|leg| leg.export_name.is_some()) {
            let mut others = self.kept.iter().filter(|((_, of), _)| of == handle);
            leg.connected = others.any(|(_, other)| other.seen.export_name == leg.export_name);
            leg.state = match leg.state {
                _ if !leg.connected => RaidMemberState::Held,
                RaidMemberState::Syncing { .. } if self.is_slow => leg.state,
                _ => RaidMemberState::InSync,
            };
        }
    }

    fn work(
        &mut self,
        node: &str,
        work: DiskOperation,
        seen: &mut ObservedVolume,
    ) -> Result<(), String> {
        let leg = |offer, state| RaidMember {
            export_name: offer,
            connected: true,
            state,
            completions: [None; 2],
        };
        match (work, &mut seen.open_volume) {
            (DiskOperation::Make { .. } | DiskOperation::Mount, _)
                if self.broken.contains(node) =>
            {
                return Err("I/O error".to_owned());
            }
            (DiskOperation::Reserve(Some(bytes)) | DiskOperation::Enlarge(bytes), _)
                if self.size_limits.get(node).is_some_and(|limit| bytes > *limit) =>
            {
                return Err("no space".to_owned());
            }
            (DiskOperation::Reserve(_), _) => {}
            (DiskOperation::Make { bytes, .. } | DiskOperation::Enlarge(bytes), _) => {
                seen.bytes = seen.bytes.max(Some(bytes));
            }
            (DiskOperation::Close, _) if self.hung.contains(node) => return Err("busy".to_owned()),
            (DiskOperation::Erase, _) => seen.bytes = None,
            (DiskOperation::Export, _) => {
                self.offers += 1;
                seen.export_name = Some(self.offers.to_string());
            }
            (DiskOperation::Fence, _) => seen.export_name = None,
            (DiskOperation::CopyOut { name, .. }, _) => drop(self.filled.insert(name)),
            (DiskOperation::Open { own, width }, open) => {
                let (bytes, legs) =
                    (seen.bytes.unwrap_or_default(), [(own, leg(None, RaidMemberState::InSync))]);
                *open = Some(OpenVolume {
                    raid_slots: width,
                    bytes,
                    mounted: false,
                    raid_members: legs.into(),
                });
            }
            (DiskOperation::Close, open) => (*open, seen.has_nfs_server) = (None, false),
            (DiskOperation::Join { leg: id, offer, .. }, Some(open)) => {
                let joined =
                    leg(offer.map(|it| it.name), RaidMemberState::Syncing { left_bytes: 1 });
                open.raid_members.insert(id, joined);
            }
            (DiskOperation::SetWidth(width), Some(open)) => open.raid_slots = width,
            (DiskOperation::Grow(bytes), Some(open)) => open.bytes = bytes,
            (DiskOperation::Mount, Some(open)) => open.mounted = true,
            (DiskOperation::Unmount, Some(open)) => {
                (open.mounted, seen.has_nfs_server) = (false, false);
            }
            (DiskOperation::Freeze | DiskOperation::Thaw | DiskOperation::Seed(_), _)
            | (_, None) => {}
        }
        Ok(())
    }

    /// Marks Allotments (allocated storage) Ready once populated, and Erased on request.
    fn keep_allotments(&mut self) {
        for (key, it) in self.cluster.api.list(&ALLOTMENTS) {
            let phase = if it["spec"]["erase"] == true { "Erased" } else { "Ready" };
            if it["status"]["phase"] != phase
                && !self.off.iter().any(|node| it["spec"]["nodeName"] == *node)
                && (self.filled.contains(&key.name) || phase == "Erased")
            {
                let status = json!({"phase": phase, "bytes": it["spec"]["bytes"]});
                self.cluster.patch(&key, Some("status"), json!({"status": status}));
            }
        }
    }
}

fn work_on_gates(work: IoHoldOperation, seen: &mut ObservedVolume) {
    let Some(open) = &mut seen.open_volume else { return };
    match work {
        IoHoldOperation::Reconnect(id, offer) => {
            open.raid_members.entry(id).and_modify(|leg| leg.export_name = Some(offer.name));
        }
        IoHoldOperation::DropMember(id) => drop(open.raid_members.remove(&id)),
        IoHoldOperation::Abandon => open.raid_members.clear(),
        IoHoldOperation::Kill(_) => {}
    }
}

impl ReplicaState {
    fn new(node: &str, boot: &str) -> Self {
        let own =
            Identity { node: node.to_owned(), boot: boot.to_owned(), address: node.to_owned() };
        Self {
            keeper: VolumeReconciler::new(own, Timings::default()),
            seen: ObservedVolume::default(),
            wish: MountRequest::Unmount,
        }
    }
}
