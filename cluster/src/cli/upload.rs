//! Request bodies that are produced while they are sent.

use std::io::{self, BufWriter, Write};

use hyper::body::Bytes;
use tokio::sync::mpsc::{Receiver, Sender, channel};

const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_BUFFERED: usize = 4;

/// The body of a request, for the thread that writes it.
pub(super) struct Body(Sender<io::Result<Bytes>>);

/// Runs `write` on another thread, and returns the chunks that it writes. If it fails, the last item is its error, which aborts
/// the request.
pub(super) fn stream(
    write: impl FnOnce(&mut BufWriter<Body>) -> io::Result<()> + Send + 'static,
) -> Receiver<io::Result<Bytes>> {
    let (sender, chunks) = channel(CHUNKS_BUFFERED);
    tokio::task::spawn_blocking(move || {
        let mut body = BufWriter::with_capacity(CHUNK_BYTES, Body(sender.clone()));
        if let Err(error) = write(&mut body).and_then(|()| body.flush()) {
            sender.blocking_send(Err(error)).unwrap_or_default();
        }
    });
    chunks
}

impl Write for Body {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .blocking_send(Ok(Bytes::copy_from_slice(bytes)))
            .map(|()| bytes.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
