//! Several buffers that h2 sends as one, so that its frames are full although nothing is copied.
//!
//! A buffer is dropped as soon as all its bytes are consumed, and not earlier.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

/// A rope has at most four full frames, unless a single buffer is longer. h2 keeps the rope that it is writing even
/// after a reset.
const ROPE_BYTES_MAX: usize = 64 << 10;

/// A sequence of buffers. A single one needs no allocation.
#[derive(Debug, Default)]
pub(crate) struct Rope {
    /// Empty only at the end.
    first: Bytes,
    /// None of them is empty.
    rest: VecDeque<Bytes>,
    len: usize,
}

impl From<Bytes> for Rope {
    fn from(first: Bytes) -> Rope {
        Rope { len: first.len(), first, rest: VecDeque::new() }
    }
}

impl Rope {
    /// Joins consecutive buffers into as few ropes as their limit allows.
    pub(crate) fn join(buffers: impl IntoIterator<Item = Bytes>) -> impl Iterator<Item = Rope> {
        let mut buffers = buffers.into_iter().filter(|buffer| !buffer.is_empty()).peekable();
        std::iter::from_fn(move || {
            let mut rope = Rope::from(buffers.next()?);
            while let Some(next) = buffers.next_if(|next| rope.len + next.len() <= ROPE_BYTES_MAX) {
                rope.len += next.len();
                rope.rest.push_back(next);
            }
            Some(rope)
        })
    }

    /// Keeps `guard` until the rope is consumed or dropped.
    pub(crate) fn guarded(mut self, guard: impl Send + 'static) -> Rope {
        let last = self.rest.back_mut().unwrap_or(&mut self.first);
        *last = guarded(std::mem::take(last), guard);
        self
    }
}

/// Returns bytes that keep `guard` until their last part has been written or dropped.
pub(crate) fn guarded(bytes: impl AsRef<[u8]> + Send + 'static, guard: impl Send + 'static) -> Bytes {
    struct Guarded<B, G> {
        bytes: B,
        _guard: G,
    }

    impl<B: AsRef<[u8]>, G> AsRef<[u8]> for Guarded<B, G> {
        fn as_ref(&self) -> &[u8] {
            self.bytes.as_ref()
        }
    }

    Bytes::from_owner(Guarded { bytes, _guard: guard })
}

impl Buf for Rope {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        &self.first
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let buffers = [&self.first].into_iter().chain(&self.rest).filter(|buffer| !buffer.is_empty());
        slices.iter_mut().zip(buffers).map(|(slice, buffer)| *slice = IoSlice::new(buffer)).count()
    }

    fn advance(&mut self, mut bytes: usize) {
        self.len = self.len.checked_sub(bytes).expect("no more is consumed than remains");
        while bytes > 0 && bytes >= self.first.len() {
            bytes -= self.first.len();
            self.first = self.rest.pop_front().unwrap_or_default();
        }
        self.first.advance(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn ropes_are_bounded_unless_one_buffer_is_longer() {
        let lens = [0, 1, ROPE_BYTES_MAX - 1, 0, 1, ROPE_BYTES_MAX + 1, 2, 3, 0];
        let ropes = Rope::join(lens.map(|len| vec![0; len].into()));
        assert_eq!(Vec::from_iter(ropes.map(|rope| rope.len)), [ROPE_BYTES_MAX, 1, ROPE_BYTES_MAX + 1, 5]);
    }

    #[test]
    fn any_step_yields_the_same_bytes_and_keeps_the_guard_to_the_end() {
        for step in 1..=9 {
            let (guard, mut expected) = (Arc::new(()), &b"abcdefghi"[..]);
            let rope = Rope::join(["abc", "", "d", "efghi"].map(Bytes::from)).next();
            let mut rope = rope.unwrap().guarded(Arc::clone(&guard));
            while rope.has_remaining() {
                let mut slices = [IoSlice::new(&[]); 4];
                let count = rope.chunks_vectored(&mut slices);
                assert_eq!(Vec::from_iter(slices[..count].iter().flat_map(|slice| slice.to_vec())), expected);
                assert_eq!((rope.chunk()[0], Arc::strong_count(&guard)), (expected[0], 2));

                rope.advance(step.min(expected.len()));
                expected.advance(step.min(expected.len()));
            }
            assert_eq!((expected.len(), Arc::strong_count(&guard)), (0, 1));
        }
    }
}
