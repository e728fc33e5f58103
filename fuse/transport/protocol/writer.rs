//! An encoder for protocol structures that writes into a fixed-size buffer.

/// Appends values in native byte order. It records an overflow, so that callers check only once, at the end.
#[derive(Debug)]
pub(crate) struct Writer<'a> {
    buffer: &'a mut [u8],
    len: usize,
    full: bool,
}

impl<'a> Writer<'a> {
    /// Starts at the beginning of `buffer`.
    pub(crate) fn new(buffer: &'a mut [u8]) -> Writer<'a> {
        Writer { buffer, len: 0, full: false }
    }

    /// Appends `bytes`.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        match self.buffer.get_mut(self.len..).and_then(|rest| rest.get_mut(..bytes.len())) {
            Some(space) => {
                space.copy_from_slice(bytes);
                self.len += bytes.len();
            }
            None => self.full = true,
        }
        self
    }

    /// Appends a 16-bit integer.
    pub(crate) fn u16(&mut self, value: u16) -> &mut Self {
        self.bytes(&value.to_ne_bytes())
    }

    /// Appends a 32-bit integer.
    pub(crate) fn u32(&mut self, value: u32) -> &mut Self {
        self.bytes(&value.to_ne_bytes())
    }

    /// Appends a 64-bit integer.
    pub(crate) fn u64(&mut self, value: u64) -> &mut Self {
        self.bytes(&value.to_ne_bytes())
    }

    /// Appends `len` zero bytes.
    pub(crate) fn zeros(&mut self, len: usize) -> &mut Self {
        match self.buffer.get_mut(self.len..).and_then(|rest| rest.get_mut(..len)) {
            Some(space) => {
                space.fill(0);
                self.len += len;
            }
            None => self.full = true,
        }
        self
    }

    /// Returns the number of bytes written, or `None` if the buffer overflowed.
    pub(crate) fn finish(&self) -> Option<usize> {
        if self.full { None } else { Some(self.len) }
    }
}
