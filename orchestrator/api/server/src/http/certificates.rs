//! Requests for a person's certificate: a PKCS#10 request comes, and the certificate goes, in PEM.
//!
//! It names the Person as it is now. Whoever may ask for one can be that user, so it is an administrator's right, as making the Person is.

use http::Method;
use hyper::body::Incoming;
use podium_types::object;

use super::response::{self, Reply};
use super::route::ResourcePath;
use super::{RequestContext, Server};
use crate::status::Status;

impl Server {
    pub(super) async fn certify(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        incoming: Incoming,
    ) -> Result<Reply, Status> {
        let target = path.target();
        if *context.method != Method::POST {
            return Err(Status::method_not_allowed_on_path());
        }
        let request = self.receive(context, "create", &target, incoming).await?;
        let person = self.pipeline.object_for_stream(context.user, "create", &target).await?;
        if object::deletion_timestamp(&person).is_some() {
            return Err(Status::not_found(&path.resource.names, &path.name));
        }
        let nobody = || Status::service_unavailable("this server gives no certificates");
        let certifier = self.certifier.get().ok_or_else(nobody)?;
        let certificate = certifier.certify_person(&path.name, object::uid(&person), &request)?;
        Ok(response::text(201, certificate))
    }
}
