//! A tree in another guest, reached through a byte stream. Each message is a length (u32, little-endian) and a postcard body.

use std::io::{self, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::tree::{Request, Response, Tree};

const MESSAGE_BYTES_MAX: u32 = 32 << 20;

/// The client of [`serve`].
pub(crate) struct Remote<S>(pub(crate) S);

impl<S: Read + Write> Tree for Remote<S> {
    fn call(&mut self, request: Request) -> io::Result<Response> {
        send(&mut self.0, &request)?;
        receive::<Result<Response, String>>(&mut self.0)?.map_err(io::Error::other)
    }
}

/// Serves a tree until the stream fails or ends.
pub(crate) fn serve(tree: &mut dyn Tree, stream: &mut (impl Read + Write)) -> io::Error {
    loop {
        let response = receive(stream).map(|request| tree.call(request).map_err(|error| error.to_string()));
        if let Err(error) = response.and_then(|response| send(stream, &response)) {
            return error;
        }
    }
}

fn send(stream: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut bytes = vec![0; 4];
    postcard::to_extend(message, &mut bytes).map_err(io::Error::other)?;
    let len = u32::try_from(bytes.len() - 4).map_err(io::Error::other)?;
    bytes[..4].copy_from_slice(&len.to_le_bytes());
    stream.write_all(&bytes)
}

fn receive<M: DeserializeOwned>(stream: &mut impl Read) -> io::Result<M> {
    let mut header = [0; 4];
    stream.read_exact(&mut header)?;
    let len = u32::from_le_bytes(header);
    if len > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("the directories have too many entries; leave out the largest ones"));
    }
    let mut body = Vec::new();
    stream.take(len.into()).read_to_end(&mut body)?;
    postcard::from_bytes(&body).map_err(io::Error::other)
}
