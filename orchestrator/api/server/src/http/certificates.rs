//! HTTP endpoint that issues a client certificate for a user (a Person object). Takes a PKCS#10 request and returns the
//! certificate as PEM.
//!
//! The certificate authenticates a client as that user. Calling the endpoint therefore requires an administrator's
//! permission, as creating the Person does. The certificate is tied to the Person object that exists at that time.

use http::Method;
use hyper::body::Incoming;
use podium_types::object;

use super::response::{self, Reply};
use super::route::ResourcePath;
use super::{RequestContext, Server};
use crate::status::Status;

impl Server {
    /// Issues a client certificate for the Person in the path, with the key of the PKCS#10 request in the body.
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
        let unavailable = || Status::service_unavailable("this server does not issue certificates");
        let client_cert_signer = self.client_cert_signer.get().ok_or_else(unavailable)?;
        let certificate =
            client_cert_signer.certify_person(&path.name, object::uid(&person), &request)?;
        Ok(response::text(201, certificate))
    }
}
