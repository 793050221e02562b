//! The endpoints of the trash. It holds the Secrets of all namespaces, so only administrators have access and no role
//! grants it.

use http::Method;
use podium_types::trash::PATH;
use serde_json::json;

use crate::authentication::MASTERS;
use crate::http::RequestContext;
use crate::http::response::{self, Reply};
use crate::pipeline::Pipeline;
use crate::request_info;
use crate::status::Status;

pub(in crate::http) fn serves(path: &str) -> bool {
    path == PATH || parse_id(path).is_some()
}

fn parse_id(path: &str) -> Option<&str> {
    path.strip_prefix(PATH)?.strip_prefix('/')
}

/// Lists, reads or purges trash entries for an administrator.
pub(in crate::http) async fn serve(
    pipeline: &Pipeline,
    context: &RequestContext<'_>,
) -> Result<Reply, Status> {
    if !context.user.is_in_group(MASTERS) {
        let verb = request_info::non_resource_verb(context.method);
        return Err(Status::forbidden_path(&context.user.name, &verb, context.path));
    }
    let document = match (context.method, parse_id(context.path)) {
        (&Method::GET, None) => pipeline.list_trash().await?,
        (&Method::GET, Some(id)) => match id.strip_prefix("contents/") {
            Some(ids) => pipeline.read_trash_contents(&Vec::from_iter(ids.split(','))).await?,
            None => pipeline.read_trash(id).await?,
        },
        (&Method::DELETE, id) => json!({"purged": pipeline.purge_trash(id).await?}),
        _ => return Err(Status::method_not_allowed_on_path()),
    };
    Ok(response::json(&document))
}
