//! Unary gRPC calls on encoded messages. The build script points the generated clients and servers here.
//!
//! Tonic's call path is generic over the message types, so it would be compiled again for each of about 150 methods.
//! Here it handles only [`Bytes`], and each method adds just its encoding and decoding.
#![cfg_attr(
    not(feature = "server"),
    allow(dead_code, reason = "only the generated servers use half of it")
)]

use std::{convert::Infallible, sync::Arc};

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use tonic::{
    GrpcMethod, Request, Response, Status,
    client::{self, GrpcService},
    codec::{Codec, DecodeBuf, Decoder, EnabledCompressionEncodings, EncodeBuf, Encoder},
    codegen::{Body, StdError, http},
    server::{self, UnaryService},
};

type Reply<M = Bytes> = Result<Response<M>, Status>;
type HttpReply = BoxFuture<'static, Result<http::Response<tonic::body::Body>, Infallible>>;

/// A codec that leaves messages encoded.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// gRPC specifies `INTERNAL` for a message that cannot be parsed.
fn malformed(error: &prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

pub(crate) fn encode_request<M: Message>(request: Request<M>) -> Request<Bytes> {
    let (metadata, extensions, message) = request.into_parts();
    Request::from_parts(metadata, extensions, message.encode_to_vec().into())
}

pub(crate) fn decode_reply<M: Message + Default>(reply: Reply) -> Reply<M> {
    let (metadata, bytes, extensions) = reply?.into_parts();
    match M::decode(bytes) {
        Ok(message) => Ok(Response::from_parts(metadata, message, extensions)),
        Err(error) => Err(malformed(&error)),
    }
}

/// Calls the method at `path`, which has the form `/SERVICE/METHOD`.
pub(crate) async fn call<T>(
    client: &mut client::Grpc<T>,
    path: &'static str,
    mut request: Request<Bytes>,
) -> Reply
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    let not_ready = |error: StdError| Status::unknown(format!("Service was not ready: {error}"));
    client.ready().await.map_err(|error| not_ready(error.into()))?;
    let (service, method) = path[1..].split_once('/').expect("a generated path");
    request.extensions_mut().insert(GrpcMethod::new(service, method));
    client.unary(request, http::uri::PathAndQuery::from_static(path), Encoded).await
}

/// Decodes `request`, passes it to a method of `service`, and encodes the reply.
pub(crate) fn handle<'a, T, M: Message + Default, R: Message + 'static>(
    service: &'a T,
    request: Request<Bytes>,
    method: fn(&'a T, Request<M>) -> BoxFuture<'a, Reply<R>>,
) -> Result<BoxFuture<'a, Reply>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    match M::decode(bytes) {
        Ok(message) => {
            Ok(encode_reply(method(service, Request::from_parts(metadata, extensions, message))))
        }
        Err(error) => Err(malformed(&error)),
    }
}

fn encode_reply<R: Message + 'static>(reply: BoxFuture<'_, Reply<R>>) -> BoxFuture<'_, Reply> {
    Box::pin(async move {
        let (metadata, message, extensions) = reply.await?.into_parts();
        Ok(Response::from_parts(metadata, message.encode_to_vec().into(), extensions))
    })
}

type Method<T> = fn(&T, Request<Bytes>) -> Result<BoxFuture<'_, Reply>, Status>;

/// A method bound to its service.
struct Handler(Box<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Reply> + Send>);

impl UnaryService<Bytes> for Handler {
    type Response = Bytes;
    type Future = BoxFuture<'static, Reply>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.0(request)
    }
}

/// Answers `request` with `method`. `compression` and `bytes_max` are each ordered as (request, reply).
pub(crate) fn serve<T: Send + Sync + 'static, B>(
    compression: (EnabledCompressionEncodings, EnabledCompressionEncodings),
    bytes_max: (Option<usize>, Option<usize>),
    service: &Arc<T>,
    request: http::Request<B>,
    method: Method<T>,
) -> HttpReply
where
    B: Body<Error: Into<StdError> + Send> + Send + 'static,
{
    let service = Arc::clone(service);
    let handler = Handler(Box::new(move |request| {
        let service = Arc::clone(&service);
        Box::pin(async move { method(&service, request)?.await })
    }));
    let mut server = server::Grpc::new(Encoded)
        .apply_compression_config(compression.0, compression.1)
        .apply_max_message_size_config(bytes_max.0, bytes_max.1);
    Box::pin(async move { Ok(server.unary(handler, request).await) })
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_prost::ProstCodec;

    use super::*;
    use crate::rpc::{
        Empty, GetVolumeRequest, SyncKeysReply, SyncKeysRequest, VolumeKeys,
        keys_client::KeysClient,
        keys_server::{Keys, KeysServer},
    };

    /// Returns each request's volume and caller, as reply metadata or as an error.
    struct Echo;

    #[tonic::async_trait]
    impl Keys for Echo {
        async fn set_keys(&self, request: Request<VolumeKeys>) -> Reply<Empty> {
            Err(Status::not_found(format!("v{}", request.get_ref().volume)))
        }

        async fn get_keys(&self, request: Request<GetVolumeRequest>) -> Reply<VolumeKeys> {
            let mut reply = Response::new(VolumeKeys::default());
            reply.metadata_mut().insert("volume", request.get_ref().name.parse().unwrap());
            if let Some(caller) = request.metadata().get("caller") {
                reply.metadata_mut().insert("caller", caller.clone());
            }
            Ok(reply)
        }

        async fn sync_keys(&self, _: Request<SyncKeysRequest>) -> Reply<SyncKeysReply> {
            unreachable!("no test synchronises keys")
        }
    }

    const GET_KEYS: &str = "/tidewater.v1.Keys/GetKeys";

    fn lookup(volume: &str) -> Request<GetVolumeRequest> {
        Request::new(GetVolumeRequest { name: volume.to_owned() })
    }

    #[tokio::test]
    async fn messages_metadata_and_errors_pass_in_both_directions() {
        let mut client = KeysClient::new(KeysServer::new(Echo));
        let mut request = lookup("db");
        request.metadata_mut().insert("caller", "alice".parse().unwrap());
        let reply = client.get_keys(request).await.unwrap();
        assert_eq!(reply.metadata().get("volume").unwrap(), "db");
        assert_eq!(reply.metadata().get("caller").unwrap(), "alice");

        let request = VolumeKeys { volume: 7, ..Default::default() };
        let error = client.set_keys(request).await.unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::NotFound, "v7"));
    }

    /// Released clients use tonic's own codec.
    #[tokio::test]
    async fn a_client_with_the_prost_codec_is_served() {
        let mut client = client::Grpc::new(KeysServer::new(Echo));
        let path = http::uri::PathAndQuery::from_static(GET_KEYS);
        let reply: Reply<VolumeKeys> =
            client.unary(lookup("db"), path, ProstCodec::default()).await;
        assert_eq!(reply.unwrap().metadata().get("volume").unwrap(), "db");
    }

    #[tokio::test]
    async fn a_malformed_message_is_an_internal_error() {
        let truncated = || Bytes::from_static(b"\x0a\x05db");
        let mut client = client::Grpc::new(KeysServer::new(Echo));
        let reply = call(&mut client, GET_KEYS, Request::new(truncated())).await;
        assert_eq!(reply.unwrap_err().code(), Code::Internal);

        let reply = decode_reply::<GetVolumeRequest>(Ok(Response::new(truncated())));
        assert_eq!(reply.unwrap_err().code(), Code::Internal);
    }

    #[tokio::test]
    async fn the_request_size_limit_applies() {
        let server = KeysServer::new(Echo).max_decoding_message_size(64);
        let mut client = KeysClient::new(server);
        client.get_keys(lookup(&"v".repeat(62))).await.unwrap();
        let error = client.get_keys(lookup(&"v".repeat(63))).await.unwrap_err();
        assert_eq!(error.code(), Code::OutOfRange);
    }
}
