/// Generated client implementations.
pub mod raft_service_client {
    #![allow(unused_variables, dead_code, missing_docs)]
    use tonic::codegen::*;
    #[derive(Debug, Clone)]
    pub struct RaftServiceClient<T, F = IdentityInterceptor> {
        inner: tonic::client::Grpc<T, F>,
    }
    impl RaftServiceClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: std::convert::TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl RaftServiceClient<tonic::transport::Channel> {
        pub fn new(inner: tonic::transport::Channel) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
    }
    impl<
        F: tonic::service::Interceptor,
    > RaftServiceClient<tonic::transport::Channel, F> {
        pub fn with_interceptor(
            inner: tonic::transport::Channel,
            interceptor: F,
        ) -> RaftServiceClient<tonic::transport::Channel, F> {
            let inner = tonic::client::Grpc::with_interceptor(inner, interceptor);
            Self { inner }
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(self, encoding: CompressionEncoding) -> Self {
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(self, encoding: CompressionEncoding) -> Self {
            self
        }
        /// Limits the maximum size of a decoded message.
        #[must_use]
        pub fn max_decoding_message_size(self, limit: usize) -> Self {
            self
        }
        /// Limits the maximum size of an encoded message.
        #[must_use]
        pub fn max_encoding_message_size(self, limit: usize) -> Self {
            self
        }
        pub async fn append(
            &mut self,
            request: impl tonic::IntoRequest<super::AppendRequest>,
        ) -> Result<tonic::Response<super::AppendReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/Append",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn vote(
            &mut self,
            request: impl tonic::IntoRequest<super::VoteRequest>,
        ) -> Result<tonic::Response<super::VoteReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/Vote",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn pre_vote(
            &mut self,
            request: impl tonic::IntoRequest<super::VoteRequest>,
        ) -> Result<tonic::Response<super::VoteReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/PreVote",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn snapshot(
            &mut self,
            request: impl tonic::IntoStreamingRequest<Message = super::SnapshotChunk>,
        ) -> Result<tonic::Response<super::SnapshotReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/Snapshot",
            );
            self.inner
                .client_streaming(request.into_streaming_request(), path, codec)
                .await
        }
        pub async fn transfer_leader(
            &mut self,
            request: impl tonic::IntoRequest<super::TransferRequest>,
        ) -> Result<tonic::Response<super::TransferReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/TransferLeader",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn pre_transfer(
            &mut self,
            request: impl tonic::IntoRequest<super::TransferRequest>,
        ) -> Result<tonic::Response<super::TransferReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/PreTransfer",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn join(
            &mut self,
            request: impl tonic::IntoRequest<super::JoinRequest>,
        ) -> Result<tonic::Response<super::MemberReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/Join",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn leave(
            &mut self,
            request: impl tonic::IntoRequest<super::LeaveRequest>,
        ) -> Result<tonic::Response<super::MemberReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/Leave",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn greet(
            &mut self,
            request: impl tonic::IntoRequest<super::GreetRequest>,
        ) -> Result<tonic::Response<super::GreetReply>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/Greet",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn which_start(
            &mut self,
            request: impl tonic::IntoRequest<super::Route>,
        ) -> Result<tonic::Response<super::Route>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/WhichStart",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn fetch_keys(
            &mut self,
            request: impl tonic::IntoRequest<super::FetchRequest>,
        ) -> Result<
            tonic::Response<tonic::codec::Streaming<super::FetchChunk>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/FetchKeys",
            );
            self.inner.server_streaming(request.into_request(), path, codec).await
        }
        pub async fn call_app(
            &mut self,
            request: impl tonic::IntoRequest<super::AppRequest>,
        ) -> Result<
            tonic::Response<tonic::codec::Streaming<super::FetchChunk>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/CallApp",
            );
            self.inner.server_streaming(request.into_request(), path, codec).await
        }
        pub async fn plan_snapshot(
            &mut self,
            request: impl tonic::IntoRequest<super::SnapshotQuery>,
        ) -> Result<tonic::Response<super::SnapshotAdvice>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/PlanSnapshot",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
        pub async fn offer_attachments(
            &mut self,
            request: impl tonic::IntoRequest<super::SnapshotHeader>,
        ) -> Result<tonic::Response<super::WantedAttachments>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::new(
                        tonic::Code::Unknown,
                        format!("Service was not ready: {e}"),
                    )
                })?;
            let codec = ();
            let path = http::uri::PathAndQuery::from_static(
                "/holdfast.raft.v1.RaftService/OfferAttachments",
            );
            self.inner.unary(request.into_request(), path, codec).await
        }
    }
}
/// Generated server implementations.
pub mod raft_service_server {
    #![allow(unused_imports, unused_variables, dead_code, missing_docs, unused_mut)]
    use tonic::codegen::{
        http::uri::PathAndQuery,
        futures::{
            stream::{self, Stream, StreamExt},
            future::FutureExt,
        },
        *,
    };
    #[async_trait]
    pub trait RaftService: Send + Sync + 'static {
        async fn append(
            &self,
            request: tonic::Request<super::AppendRequest>,
        ) -> Result<tonic::Response<super::AppendReply>, tonic::Status>;
        async fn vote(
            &self,
            request: tonic::Request<super::VoteRequest>,
        ) -> Result<tonic::Response<super::VoteReply>, tonic::Status>;
        async fn pre_vote(
            &self,
            request: tonic::Request<super::VoteRequest>,
        ) -> Result<tonic::Response<super::VoteReply>, tonic::Status>;
        async fn snapshot(
            &self,
            request: tonic::Request<tonic::Streaming<super::SnapshotChunk>>,
        ) -> Result<tonic::Response<super::SnapshotReply>, tonic::Status>;
        async fn transfer_leader(
            &self,
            request: tonic::Request<super::TransferRequest>,
        ) -> Result<tonic::Response<super::TransferReply>, tonic::Status>;
        async fn pre_transfer(
            &self,
            request: tonic::Request<super::TransferRequest>,
        ) -> Result<tonic::Response<super::TransferReply>, tonic::Status>;
        async fn join(
            &self,
            request: tonic::Request<super::JoinRequest>,
        ) -> Result<tonic::Response<super::MemberReply>, tonic::Status>;
        async fn leave(
            &self,
            request: tonic::Request<super::LeaveRequest>,
        ) -> Result<tonic::Response<super::MemberReply>, tonic::Status>;
        async fn greet(
            &self,
            request: tonic::Request<super::GreetRequest>,
        ) -> Result<tonic::Response<super::GreetReply>, tonic::Status>;
        async fn which_start(
            &self,
            request: tonic::Request<super::Route>,
        ) -> Result<tonic::Response<super::Route>, tonic::Status>;
        type FetchKeysStream: Stream<Item = Result<super::FetchChunk, tonic::Status>>
            + Send
            + 'static;
        async fn fetch_keys(
            &self,
            request: tonic::Request<super::FetchRequest>,
        ) -> Result<tonic::Response<Self::FetchKeysStream>, tonic::Status>;
        type CallAppStream: Stream<Item = Result<super::FetchChunk, tonic::Status>>
            + Send
            + 'static;
        async fn call_app(
            &self,
            request: tonic::Request<super::AppRequest>,
        ) -> Result<tonic::Response<Self::CallAppStream>, tonic::Status>;
        async fn plan_snapshot(
            &self,
            request: tonic::Request<super::SnapshotQuery>,
        ) -> Result<tonic::Response<super::SnapshotAdvice>, tonic::Status>;
        async fn offer_attachments(
            &self,
            request: tonic::Request<super::SnapshotHeader>,
        ) -> Result<tonic::Response<super::WantedAttachments>, tonic::Status>;
    }
    #[derive(Debug)]
    pub struct RaftServiceServer<T: RaftService, F> {
        inner: Arc<T>,
        interceptor: F,
    }
    impl<T: RaftService> RaftServiceServer<T, IdentityInterceptor> {
        pub fn new(inner: T) -> Self {
            Self::from_arc(Arc::new(inner))
        }
        pub fn from_arc(inner: Arc<T>) -> Self {
            Self { inner, interceptor: Ok }
        }
    }
    impl<T: RaftService, F> RaftServiceServer<T, F>
    where
        F: tonic::service::Interceptor,
    {
        pub fn with_interceptor(inner: T, interceptor: F) -> Self {
            Self {
                inner: Arc::new(inner),
                interceptor,
            }
        }
        /// Enable decompressing requests with the given encoding.
        #[must_use]
        pub fn accept_compressed(self, _encoding: CompressionEncoding) -> Self {
            self
        }
        /// Compress responses with the given encoding, if the client supports it.
        #[must_use]
        pub fn send_compressed(self, _encoding: CompressionEncoding) -> Self {
            self
        }
        /// Limits the maximum size of a decoded message.
        #[must_use]
        pub fn max_decoding_message_size(self, _limit: usize) -> Self {
            self
        }
        /// Limits the maximum size of an encoded message.
        #[must_use]
        pub fn max_encoding_message_size(self, _limit: usize) -> Self {
            self
        }
    }
    impl<T, F> tonic::codegen::Service<(PathAndQuery, tonic::Request<BoxMessageStream>)>
    for RaftServiceServer<T, F>
    where
        T: RaftService,
        F: tonic::service::Interceptor,
    {
        type Response = tonic::Response<BoxMessageStream>;
        type Error = tonic::Status;
        type Future = BoxFuture<Self::Response, Self::Error>;
        fn poll_ready(
            &mut self,
            _cx: &mut Context<'_>,
        ) -> Poll<Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }
        fn call(
            &mut self,
            (path, request): (PathAndQuery, tonic::Request<BoxMessageStream>),
        ) -> Self::Future {
            let inner = self.inner.clone();
            let mut request = match request.intercept(&mut self.interceptor) {
                Ok(r) => r,
                Err(e) => return Box::pin(async move { Err(e) }),
            };
            match path.path() {
                "/holdfast.raft.v1.RaftService/Append" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::AppendRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .append(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/Vote" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::VoteRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner).vote(request).await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/PreVote" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::VoteRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .pre_vote(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/Snapshot" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|stream| {
                                tonic::Streaming::from_stream(
                                    stream
                                        .map(|res| {
                                            res.map(|msg| {
                                                *msg.downcast::<super::SnapshotChunk>().unwrap()
                                            })
                                        })
                                        .boxed(),
                                )
                            });
                        let response: tonic::Response<_> = (*inner)
                            .snapshot(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/TransferLeader" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first
                                    .unwrap()
                                    .downcast::<super::TransferRequest>()
                                    .unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .transfer_leader(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/PreTransfer" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first
                                    .unwrap()
                                    .downcast::<super::TransferRequest>()
                                    .unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .pre_transfer(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/Join" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::JoinRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner).join(request).await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/Leave" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::LeaveRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .leave(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/Greet" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::GreetRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .greet(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/WhichStart" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::Route>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .which_start(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/FetchKeys" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::FetchRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .fetch_keys(request)
                            .await?;
                        Ok(
                            response
                                .map(|stream| {
                                    stream
                                        .map(|res| res.map(|msg| Box::new(msg) as BoxMessage))
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/CallApp" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::AppRequest>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .call_app(request)
                            .await?;
                        Ok(
                            response
                                .map(|stream| {
                                    stream
                                        .map(|res| res.map(|msg| Box::new(msg) as BoxMessage))
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/PlanSnapshot" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::SnapshotQuery>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .plan_snapshot(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                "/holdfast.raft.v1.RaftService/OfferAttachments" => {
                    let inner = self.inner.clone();
                    Box::pin(async move {
                        let request = request
                            .map(|mut stream| {
                                let first = stream.next().now_or_never().unwrap().unwrap();
                                *first.unwrap().downcast::<super::SnapshotHeader>().unwrap()
                            });
                        let response: tonic::Response<_> = (*inner)
                            .offer_attachments(request)
                            .await?;
                        Ok(
                            response
                                .map(|msg| {
                                    stream::once(async move { Ok(Box::new(msg) as BoxMessage) })
                                        .boxed()
                                }),
                        )
                    })
                }
                _ => {
                    Box::pin(async move {
                        Err(tonic::Status::invalid_argument(format!("no path: {path}")))
                    })
                }
            }
        }
    }
    impl<T, F> Clone for RaftServiceServer<T, F>
    where
        T: RaftService,
        F: Clone,
    {
        fn clone(&self) -> Self {
            Self {
                inner: self.inner.clone(),
                interceptor: self.interceptor.clone(),
            }
        }
    }
    impl<T, F> tonic::transport::NamedService for RaftServiceServer<T, F>
    where
        T: RaftService,
        F: tonic::service::Interceptor,
    {
        const NAME: &'static str = "holdfast.raft.v1.RaftService";
    }
}
