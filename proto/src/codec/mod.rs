//! The codec of all services: protobuf, with buffers that start small.
//!
//! tonic's default takes 8 KiB in each direction of every stream. A leader has a stream for each
//! agent, and most messages on it are heartbeats of a few bytes.

pub(crate) mod unary;

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// The initial size, and tonic's default for the bytes that a stream collects before it sends them.
fn settings() -> BufferSettings {
    BufferSettings::new(256, 32 << 10)
}

/// Encodes `T` and decodes `U`, in streaming calls.
#[derive(Default)]
pub(crate) struct SmallBuffers<T, U>(PhantomData<(T, U)>);

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SmallBuffers<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        Self::Encoder::new(settings())
    }

    fn decoder(&mut self) -> Self::Decoder {
        Self::Decoder::new(settings())
    }
}
