//! Runs restores against the in-memory cluster, in the place of the CLI.

use std::cell::Cell;
use std::collections::BTreeMap;

use podium_api::host_traits::IdSource as _;
use podium_restore::trash::Query;
use podium_restore::{
    Destination, Input, Item, Objects, Options, Outcome, Request, RestoreError, Source, VolumePlan,
    find_key, restore, select,
};
use podium_types::{object, storage};
use serde_json::{Value, json};

use crate::cluster::{CLAIM, Cluster, HALF_COPIED, finish};
use crate::requests;

/// A backup, or the state of an import's source.
#[derive(Clone)]
pub(crate) struct Saved {
    pub(crate) name: String,
    pub(crate) time: jiff::Timestamp,
    pub(crate) objects: Objects,
    pub(crate) disks: BTreeMap<String, u64>,
}

impl Saved {
    pub(crate) fn take(cluster: &Cluster) -> Self {
        Self {
            name: cluster.host.random().to_string(),
            time: cluster.pipeline.now().wall,
            objects: cluster.list_all(),
            disks: cluster.disks.borrow().clone(),
        }
    }

    pub(crate) fn read(&self, claim: &Value) -> Option<u64> {
        self.disks.get(claim["spec"]["volumeName"].as_str()?).copied()
    }
}

#[derive(Clone)]
pub(crate) enum Command {
    Undelete(Query),
    /// With each `KIND/NAME` to restore.
    Restore(Saved, &'static str),
    Import(Saved),
}

pub(crate) struct Client<'a> {
    pub(crate) cluster: &'a Cluster,
    command: &'a Command,
    /// The number of writes before the connection is lost.
    pub(crate) writes_left: Cell<usize>,
    /// Whether the controllers and a GitOps tool act between requests.
    pub(crate) is_racing: bool,
    pub(crate) is_healing: bool,
}

impl<'a> Client<'a> {
    pub(crate) fn new(cluster: &'a Cluster, command: &'a Command) -> Self {
        Self {
            cluster,
            command,
            writes_left: usize::MAX.into(),
            is_racing: false,
            is_healing: false,
        }
    }

    pub(crate) fn run(&self, options: &Options) -> Result<Outcome, RestoreError> {
        let (saved, selector, source) = match self.command {
            Command::Undelete(query) => return finish(restore(self, Input::Trash(query), options)),
            Command::Restore(saved, selector) => {
                let handles = saved
                    .disks
                    .keys()
                    .map(|handle| (handle.clone(), format!("pvc-{}", self.generate_id())))
                    .collect();
                (saved, *selector, Source::Backup { name: saved.name.clone(), handles })
            }
            Command::Import(saved) => (saved, "namespace/shop", Source::Import),
        };
        let find = |text: &str| {
            find_key(saved.objects.keys(), &text.parse().unwrap(), Some("shop"), "the backup")
        };
        let keys = selector.split(' ').map(find).collect::<Result<Vec<_>, _>>()?;
        let mut selection = select(&saved.objects, &keys);
        if source != Source::Import && options.new_name.is_none() {
            let has_data =
                |claim: &_| saved.objects.get(claim).and_then(|it| saved.read(it)).is_some();
            selection.include_volumes(&saved.objects, &options.skip, has_data);
        }
        selection.saved_at = Some(saved.time);
        finish(restore(self, Input::Saved(&selection), &Options { source, ..options.clone() }))
    }

    fn begin_write(&self) -> Result<(), RestoreError> {
        if self.is_racing && self.cluster.pick(2) == 0 {
            finish(self.sleep());
        }
        let left = self
            .writes_left
            .get()
            .checked_sub(1)
            .ok_or_else(|| RestoreError::Interrupted("connection lost".to_owned()))?;
        self.writes_left.set(left);
        Ok(())
    }
}

impl Destination for Client<'_> {
    async fn send(&self, request: Request<'_>) -> Result<Value, RestoreError> {
        if !matches!(
            request,
            Request::Get(_)
                | Request::List(_)
                | Request::ListContents(_)
                | Request::ListTrash
                | Request::ReadTrash(_)
        ) {
            self.begin_write()?;
        }
        Box::pin(requests::send(&self.cluster.pipeline, request)).await
    }

    fn is_current(&self) -> bool {
        true
    }

    async fn sleep(&self) {
        if self.is_healing {
            self.cluster.heal();
        }
        self.cluster.tick();
    }

    fn generate_id(&self) -> String {
        format!("{:032x}", self.cluster.host.random())
    }

    async fn copy_data(
        &self,
        item: &Item,
        claim: &Value,
        volume: Option<&mut Value>,
    ) -> Result<(), RestoreError> {
        let (Command::Restore(saved, _) | Command::Import(saved)) = self.command else {
            return Ok(());
        };
        let cluster = self.cluster;
        let content = saved.read(&item.original).unwrap();
        let name = object::name(claim);
        if item.volume == VolumePlan::Verify {
            return if cluster.read(name) == Some(content) {
                Ok(())
            } else {
                Err(RestoreError::OutdatedCopy)
            };
        }
        let handle = if let Some(volume) = volume {
            let handle = object::name(volume).to_owned();
            volume["spec"]["csi"]["volumeHandle"] = json!(handle);
            let earlier =
                cluster.get("Allotment", &handle)["spec"]["nodeName"].as_str().map(str::to_owned);
            let node = earlier.unwrap_or_else(|| cluster.name_node());
            let terms = &mut volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
            terms[0]["matchExpressions"][0]["values"] = json!([node]);
            if cluster.get("Allotment", &handle).is_null() {
                let spec = json!({"bytes": 16 << 20, "claim": format!("shop/{name}"), "madeFor": object::uid(claim), "nodeName": node});
                cluster.create(&json!({"apiVersion": "podium.dev/v1", "kind": "Allotment", "metadata": {"name": handle, "finalizers": ["podium.dev/bytes"]}, "spec": spec})).unwrap();
            }
            handle
        } else {
            cluster.patch(
                CLAIM,
                name,
                &json!({"metadata": {"annotations": {storage::SELECTED_NODE: cluster.name_node()}}}),
            );
            cluster.settle();
            cluster.find_handle(&cluster.get(CLAIM, name)).unwrap()
        };
        cluster.disks.borrow_mut().insert(handle.clone(), HALF_COPIED);
        self.begin_write()?;
        cluster.disks.borrow_mut().insert(handle, content);
        Ok(())
    }
}
