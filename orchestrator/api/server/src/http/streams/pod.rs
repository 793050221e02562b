//! Dispatcher for pod log, exec, attach and port-forward. Authorizes the request and selects the container.

use http::{Method, Request};
use hyper::body::Incoming;
use podium_types::object;
use podium_types::resource::Action;
use serde_json::Value;

use crate::http::response::Reply;
use crate::http::route::ResourcePath;
use crate::http::{RequestContext, Server};
use crate::status::Status;

const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

impl Server {
    /// Authorizes and admits a log, exec, attach or port-forward request, and passes it to its handler.
    pub(in crate::http) async fn handle_stream(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let action = path.subresource.as_ref().map(|part| part.action);
        let is_log = action == Some(Action::Log);
        let target = path.target();
        match *context.method {
            Method::GET => self.pipeline.authorize_target(context.user, "get", &target).await?,
            Method::POST if !is_log => {}
            _ => return Err(Status::method_not_allowed_on_path()),
        }
        if is_log && context.query.flag("deleted") {
            return self.deleted_log(context, &target).await;
        }
        // Read-only users must not run commands, even though a WebSocket starts with a GET.
        let verb = if is_log { "get" } else { "create" };
        let pod = self.pipeline.object_for_stream(context.user, verb, &target).await?;
        let is_scheduled =
            !object::str_at(&pod, &["spec", "nodeName"]).unwrap_or_default().is_empty();
        if !is_scheduled && !is_log {
            let name = object::name(&pod);
            return Err(Status::bad_request(format!("pod {name} does not have a host assigned")));
        }
        if action == Some(Action::PortForward) {
            self.admit_connection(context, path, "").await?;
            return self.forward(context, &pod, request);
        }
        let container = container(&pod, context.query.get("container"))?;
        self.admit_connection(context, path, &container).await?;
        match action {
            Some(Action::Log) => self.log(context, &pod, container, request).await,
            _ => self.run(context, &pod, container, action == Some(Action::Attach), request).await,
        }
    }
}

/// Selects the requested container, the only container, or the pod's default container.
pub(in crate::http) fn container(pod: &Value, requested: Option<&str>) -> Result<String, Status> {
    let names = |field| {
        object::list_at(pod, &["spec", field])
            .iter()
            .filter_map(|container| container.get("name").and_then(Value::as_str))
            .collect::<Vec<_>>()
    };
    let containers = names("containers");
    let init = names("initContainers");
    let name = object::name(pod);
    let requested = requested.or_else(|| {
        object::annotation(pod, DEFAULT_CONTAINER).filter(|name| containers.contains(name))
    });
    match (requested, containers.as_slice()) {
        (Some(requested), _)
            if containers.contains(&requested)
                || init.contains(&requested)
                || names("ephemeralContainers").contains(&requested) =>
        {
            Ok(requested.to_owned())
        }
        (Some(requested), _) => {
            Err(Status::bad_request(format!("container {requested} is not valid for pod {name}")))
        }
        (None, [only]) => Ok((*only).to_owned()),
        (None, several) => {
            let mut message = format!(
                "a container name must be specified for pod {name}, choose one of: [{}]",
                several.join(" ")
            );
            if !init.is_empty() {
                message = format!("{message} or one of the init containers: [{}]", init.join(" "));
            }
            Err(Status::bad_request(message))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::container;

    #[test]
    fn container_is_selected_by_name_or_as_the_only_or_default_container() {
        let one = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}], "initContainers": [{"name": "i"}]}});
        assert_eq!(container(&one, None), Ok("a".to_owned()));
        assert_eq!(container(&one, Some("i")), Ok("i".to_owned()));
        let message = |pod, requested| container(pod, requested).map_err(|status| status.message);
        assert_eq!(message(&one, Some("x")), Err("container x is not valid for pod p".to_owned()));
        let mut two = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        assert_eq!(
            message(&two, None),
            Err("a container name must be specified for pod p, choose one of: [a b]".to_owned())
        );
        two["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/default-container": "b"});
        assert_eq!(container(&two, None), Ok("b".to_owned()));
    }
}
