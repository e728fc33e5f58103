//! Translates the kubelet's gRPC calls into those of a [`Node`], and its errors into status codes.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nexus_errors::{CodedError, CodedResult, ErrorCode};
use nexus_kernel::util::text::printable;
use prost::Message;
use tokio::net::UnixListener;
use tonic::codegen::BoxFuture;
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use crate::messages::{
    GetPluginInfoResponse, NodeGetCapabilitiesResponse, NodeGetInfoResponse, NodeServiceCapability, PluginInfo,
    RegistrationStatus, Rpc,
};
use crate::node::Node;
use crate::settings::DRIVER_NAME;

type Request = http::Request<Incoming>;
type Response = http::Response<tonic::body::Body>;

/// What the plugin's main thread waits for.
pub(crate) enum Event {
    Registration(RegistrationStatus),
    SocketFailed(io::Error),
    Signal,
}

/// The services on the plugin's socket.
#[derive(Clone)]
pub(crate) struct Services {
    pub node: Arc<Node>,
    pub events: Sender<Event>,
}

impl Services {
    /// Serves connections until the socket fails.
    pub(crate) async fn serve(self, listener: UnixListener) {
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => return self.report(Event::SocketFailed(error)),
            };
            // Any user may have connected before the socket's mode was set.
            if !stream.peer_cred().is_ok_and(|peer| peer.uid() == 0) {
                continue;
            }
            let services = self.clone();
            let route = service_fn(move |request| services.clone().route(request));
            tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), route));
        }
    }

    async fn route(self, request: Request) -> Result<Response, Infallible> {
        Ok(match request.uri().path() {
            "/pluginregistration.Registration/GetInfo" => self.answer(request, Self::registration_info).await,
            "/pluginregistration.Registration/NotifyRegistrationStatus" => self.answer(request, Self::registered).await,
            "/csi.v1.Identity/GetPluginInfo" => self.answer(request, Self::plugin_info).await,
            // The empty replies say that the plugin is ready, and has no optional capability.
            "/csi.v1.Identity/Probe" | "/csi.v1.Identity/GetPluginCapabilities" => {
                self.answer(request, |_, (): ()| Ok(())).await
            }
            "/csi.v1.Node/NodeGetCapabilities" => self.answer(request, Self::node_capabilities).await,
            "/csi.v1.Node/NodeGetInfo" => self.answer(request, Self::node_info).await,
            "/csi.v1.Node/NodePublishVolume" => self.answer(request, |this, call| this.node.publish(&call)).await,
            "/csi.v1.Node/NodeUnpublishVolume" => self.answer(request, |this, call| this.node.unpublish(&call)).await,
            _ => {
                // A reply before the end of the request resets the stream, which hides the status from some clients.
                self.answer(request, |_, (): ()| Ok(())).await;
                Status::unimplemented("this driver only publishes and unpublishes volumes").into_http()
            }
        })
    }

    async fn answer<In, Out>(self, request: Request, handle: fn(&Services, In) -> CodedResult<Out>) -> Response
    where
        In: Message + Default + 'static,
        Out: Message + 'static,
    {
        Grpc::new(ProstCodec::<Out, In>::default()).unary(Method { services: self, handle }, request).await
    }

    fn registration_info(&self, (): ()) -> CodedResult<PluginInfo> {
        Ok(PluginInfo {
            kind: "CSIPlugin".to_owned(),
            name: DRIVER_NAME.to_owned(),
            endpoint: self.node.settings.socket().to_string_lossy().into_owned(),
            supported_versions: vec!["1.0.0".to_owned()],
        })
    }

    fn registered(&self, status: RegistrationStatus) -> CodedResult<()> {
        self.report(Event::Registration(status));
        Ok(())
    }

    fn plugin_info(&self, (): ()) -> CodedResult<GetPluginInfoResponse> {
        Ok(GetPluginInfoResponse { name: DRIVER_NAME.to_owned(), vendor_version: env!("CARGO_PKG_VERSION").to_owned() })
    }

    fn node_capabilities(&self, (): ()) -> CodedResult<NodeGetCapabilitiesResponse> {
        let mount_group = NodeServiceCapability { rpc: Some(Rpc::VOLUME_MOUNT_GROUP) };
        Ok(NodeGetCapabilitiesResponse { capabilities: vec![mount_group] })
    }

    fn node_info(&self, (): ()) -> CodedResult<NodeGetInfoResponse> {
        Ok(NodeGetInfoResponse { node_id: self.node.settings.node.clone() })
    }

    fn report(&self, event: Event) {
        // Nobody listens while the plugin exits.
        let _ = self.events.send(event);
    }

    /// Logs and counts a failed call, and returns its status.
    fn failed(&self, error: &CodedError) -> Status {
        let message = printable(&error.to_string()).to_string();
        tracing::error!("{message}");
        self.node.metrics.failures.inc();
        Status::new(status_code(error.code()), message)
    }
}

/// Runs a handler on a thread that may block. It finishes even if the caller has given up.
struct Method<In, Out> {
    services: Services,
    handle: fn(&Services, In) -> CodedResult<Out>,
}

impl<In: Send + 'static, Out: Send + 'static> UnaryService<In> for Method<In, Out> {
    type Response = Out;
    type Future = BoxFuture<tonic::Response<Out>, Status>;

    fn call(&mut self, request: tonic::Request<In>) -> Self::Future {
        let services = self.services.clone();
        let handle = self.handle;
        let task = tokio::task::spawn_blocking(move || match handle(&services, request.into_inner()) {
            Ok(reply) => Ok(tonic::Response::new(reply)),
            Err(error) => Err(services.failed(&error)),
        });
        Box::pin(async { task.await.unwrap_or_else(|_| Err(Status::unavailable("the call has panicked"))) })
    }
}

/// After `Aborted`, `Unavailable` and `ResourceExhausted`, the kubelet assumes that the volume may be mounted.
fn status_code(code: ErrorCode) -> Code {
    match code {
        ErrorCode::InvalidInput => Code::InvalidArgument,
        ErrorCode::NotFound => Code::NotFound,
        ErrorCode::AlreadyExists => Code::AlreadyExists,
        ErrorCode::PermissionDenied => Code::PermissionDenied,
        ErrorCode::InvalidState | ErrorCode::ReadOnly | ErrorCode::Unsupported => Code::FailedPrecondition,
        ErrorCode::Busy => Code::Aborted,
        ErrorCode::Unavailable | ErrorCode::TimedOut => Code::Unavailable,
        ErrorCode::NoSpace | ErrorCode::QuotaExceeded | ErrorCode::LimitExceeded => Code::ResourceExhausted,
        ErrorCode::Damaged => Code::DataLoss,
        _ => Code::Internal,
    }
}
