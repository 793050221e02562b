//! The `size`, `shared` and `storage_class` in the `x-podium` of a volume or a bind mount.

use podium_remedy::remedy;
use podium_types::Quantity;

use super::{Claim, SHARED};
use crate::error::{ErrorKind, Location};
use crate::translate::Context;
use crate::translate::placement::to_quantity;
use crate::translate::section::Section;

/// The class of a shared volume that names none. The default class may be `local`.
const REPLICATED_CLASS: &str = "replicated";

#[derive(Clone)]
pub(in crate::translate) struct StorageRequest {
    size_bytes: Option<u64>,
    class: Option<String>,
    is_shared: Option<bool>,
    location: Location,
}

impl StorageRequest {
    /// Returns `None` if `extension` has none of the keys.
    pub(in crate::translate) fn read(extension: &Section<'_>) -> Option<Self> {
        let size_bytes = extension.bytes("size");
        let class = extension.text("storage_class");
        let is_shared = extension.flag("shared");
        let is_empty = size_bytes.is_none() && class.is_none() && is_shared.is_none();
        (!is_empty).then(|| Self {
            size_bytes,
            class,
            is_shared,
            location: extension.node.location.clone(),
        })
    }
}

impl Claim {
    /// Applies a request to the PVC. An existing one can only grow.
    pub(super) fn configure(&mut self, context: &Context<'_>, request: &StorageRequest) {
        let StorageRequest { size_bytes, class, is_shared, location } = request;
        let has_other_mode = is_shared.is_some_and(|is_shared| is_shared != self.is_shared());
        let Some(spec) = self.object.as_mut().and_then(|object| object.spec.as_mut()) else {
            return;
        };
        let refuse =
            |message| context.report.fail(location.error(ErrorKind::Incompatible(message)));
        if self.is_new {
            spec.storage_class_name = class.clone().or(spec.storage_class_name.take());
            if *is_shared == Some(true) {
                spec.access_modes = Some(vec![SHARED.to_owned()]);
                spec.storage_class_name.get_or_insert_with(|| REPLICATED_CLASS.to_owned());
            }
            if spec.storage_class_name.as_deref() == Some(REPLICATED_CLASS)
                && context.settings.nodes.len() == 1
            {
                refuse("the class `replicated` needs two machines; create a StorageClass of `replicated.podium.dev` with the parameter \
                        `copies: \"1\"`, and name it in `storage_class`".to_owned());
            }
        } else if has_other_mode || (class.is_some() && *class != spec.storage_class_name) {
            let property = if has_other_mode { "access mode" } else { "class" };
            let advice = match spec.volume_name {
                Some(_) => "copy the data to a new volume".to_owned(),
                None => remedy!(
                    "it has no volume yet, so run `kubectl delete pvc {name} -n {namespace}` and deploy again",
                    name = self.name,
                    namespace = context.project.name
                ).to_string(),
            };
            refuse(format!(
                "claim {} exists with another {property}, which cannot change; {advice}",
                self.name
            ));
        }
        let Some(size_bytes) = *size_bytes else { return };
        let requests = spec.resources.get_or_insert_default().requests.get_or_insert_default();
        let current = requests.get("storage").and_then(|size| Quantity::parse(&size.0).ok());
        if self.is_new || current.is_none_or(|current| current.value().unsigned_abs() <= size_bytes)
        {
            requests.insert("storage".to_owned(), to_quantity(size_bytes));
        } else {
            context.report.warn(location, "the claim is larger already, and cannot shrink");
        }
    }

    pub(super) fn set_size(&mut self, bytes: u64) {
        if let Some(spec) = self.object.as_mut().and_then(|object| object.spec.as_mut()) {
            spec.resources.get_or_insert_default().requests =
                Some([("storage".to_owned(), to_quantity(bytes))].into());
        }
    }
}
