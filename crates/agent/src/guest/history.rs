//! The output that a spawned program has written so far, for clients that attach later.

use std::collections::VecDeque;

use crate::protocol::{FromAgent, PIECE};

/// Maximum size of one program's history. A viewer must be able to queue all of it.
const BYTES_MAX: usize = 1 << 20;
/// Memory that a message takes in addition to its bytes.
const MESSAGE_BYTES: usize = 64;

/// The most recent output of a program.
#[derive(Clone, Default)]
pub(super) struct History {
    messages: VecDeque<FromAgent>,
    size_bytes: usize,
    lost_bytes: usize,
}

impl History {
    /// Adds a message with output, and drops the oldest ones that no longer fit.
    pub(super) fn push(&mut self, message: &FromAgent) {
        match (self.messages.back_mut(), message) {
            (Some(FromAgent::Stdout(last)), FromAgent::Stdout(bytes))
            | (Some(FromAgent::Stderr(last)), FromAgent::Stderr(bytes))
            | (Some(FromAgent::Terminal(last)), FromAgent::Terminal(bytes))
                if last.len() + bytes.len() <= PIECE =>
            {
                last.extend_from_slice(bytes);
            }
            _ => {
                self.messages.push_back(message.clone());
                self.size_bytes += MESSAGE_BYTES;
            }
        }

        self.size_bytes += output_bytes(message);
        self.shrink_to(BYTES_MAX);
    }

    /// Drops the oldest output until the rest takes at most `limit_bytes`, and returns what it takes.
    pub(super) fn shrink_to(&mut self, limit_bytes: usize) -> usize {
        while self.size_bytes > limit_bytes
            && let Some(dropped) = self.messages.pop_front()
        {
            self.size_bytes -= MESSAGE_BYTES + output_bytes(&dropped);
            self.lost_bytes += output_bytes(&dropped);
        }
        self.size_bytes
    }

    /// Returns the output, after a warning if its beginning has been dropped.
    pub(super) fn replay(&self) -> impl Iterator<Item = FromAgent> {
        let warning = format!("the first {} bytes of the program's output are no longer kept", self.lost_bytes);
        let loss = (self.lost_bytes > 0).then_some(FromAgent::Warning(warning));
        loss.into_iter().chain(self.messages.iter().cloned())
    }
}

fn output_bytes(message: &FromAgent) -> usize {
    match message {
        FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) | FromAgent::Terminal(bytes) => bytes.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_bounded_and_its_loss_is_reported() {
        let mut history = History::default();
        history.push(&FromAgent::Stdout(b"a".to_vec()));
        history.push(&FromAgent::Stdout(b"b".to_vec()));
        history.push(&FromAgent::Stderr(b"c".to_vec()));
        assert!(history.replay().eq([FromAgent::Stdout(b"ab".to_vec()), FromAgent::Stderr(b"c".to_vec())]));

        for _ in 0..BYTES_MAX / PIECE + 1 {
            history.push(&FromAgent::Stdout(vec![0; PIECE]));
        }
        let kept: usize = history.replay().map(|message| output_bytes(&message)).sum();
        assert!((BYTES_MAX - 2 * PIECE..=BYTES_MAX).contains(&kept), "{kept}");
        assert_eq!(kept + history.lost_bytes, 3 + (BYTES_MAX / PIECE + 1) * PIECE);
        assert!(matches!(history.replay().next(), Some(FromAgent::Warning(_))));
    }
}
