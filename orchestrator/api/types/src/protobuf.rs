//! Minimal reader and writer for the protobuf wire format (protobuf.dev/programming-guides/encoding).

/// The input is truncated or is not protobuf.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Truncated;

/// A raw field value, whose interpretation depends on the field's type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireValue<'a> {
    /// An integer or a bool.
    Number(u64),
    /// The bits of a float.
    Fixed(u64),
    /// A string, bytes or a message.
    Bytes(&'a [u8]),
}

/// Iterator over a message's fields. Stops after the first malformed one.
pub struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    #[must_use]
    pub fn new(message: &'a [u8]) -> Self {
        Self(message)
    }

    /// Reads the next field's number and value. The low three bits of its tag are the wire type.
    fn read(&mut self) -> Option<(u32, WireValue<'a>)> {
        let tag = self.number()?;
        let number = u32::try_from(tag >> 3).ok().filter(|number| *number != 0)?;
        let value = match tag & 7 {
            0 => WireValue::Number(self.number()?),
            1 => WireValue::Fixed(u64::from_le_bytes(*self.take(8)?.first_chunk()?)),
            2 => {
                let length = usize::try_from(self.number()?).ok()?;
                WireValue::Bytes(self.take(length)?)
            }
            5 => WireValue::Fixed(u32::from_le_bytes(*self.take(4)?.first_chunk()?).into()),
            // Groups, which Kubernetes has never used.
            _ => return None,
        };
        Some((number, value))
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    /// Reads a varint: seven bits per byte, least significant first, with the high bit as the continuation flag.
    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let [byte] = *self.take(1)?.first_chunk()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, WireValue<'a>), Truncated>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.read().ok_or(Truncated);
        if field.is_err() {
            self.0 = &[];
        }
        Some(field)
    }
}

/// Iterates over a packed repeated integer field.
pub fn packed(bytes: &[u8]) -> impl Iterator<Item = Result<u64, Truncated>> {
    let mut numbers = Fields(bytes);
    std::iter::from_fn(move || {
        if numbers.0.is_empty() {
            return None;
        }
        let number = numbers.number().ok_or(Truncated);
        if number.is_err() {
            numbers.0 = &[];
        }
        Some(number)
    })
}

/// A protobuf message under construction.
#[derive(Clone, Default)]
pub struct Message(Vec<u8>);

impl Message {
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    /// Returns the encoded size of a field with `length` bytes of content.
    #[must_use]
    pub fn field_length(field: u32, length: usize) -> usize {
        let varint = |number: usize| (number | 1).ilog2() as usize / 7 + 1;
        varint((field << 3) as usize) + varint(length) + length
    }

    /// A message whose only field is another message.
    #[must_use]
    pub fn nested(field: u32, inner: &Self) -> Self {
        let mut message = Self::default();
        message.message(field, inner);
        message
    }

    /// Adds an integer or a bool.
    pub fn number(&mut self, field: u32, number: u64) {
        self.varint(u64::from(field << 3));
        self.varint(number);
    }

    /// Adds a float, by its bits.
    pub fn fixed(&mut self, field: u32, bits: u64) {
        self.varint(u64::from(field << 3 | 1));
        self.0.extend_from_slice(&bits.to_le_bytes());
    }

    /// Adds a string or bytes.
    pub fn bytes(&mut self, field: u32, bytes: &[u8]) {
        self.header(field, bytes.len());
        self.raw(bytes);
    }

    /// Adds the tag and length of a field, which `length` bytes must follow.
    pub fn header(&mut self, field: u32, length: usize) {
        self.varint(u64::from(field << 3 | 2));
        self.varint(length as u64);
    }

    /// Adds bytes that are already encoded.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Starts a nested message. Pass the result to [`Self::close`] after adding its fields.
    #[must_use]
    pub(crate) fn open(&mut self, field: u32) -> usize {
        self.header(field, 0);
        self.0.len()
    }

    /// Sets the length of a nested message. One byte is reserved for it, so a longer message moves.
    pub(crate) fn close(&mut self, start: usize) {
        let end = self.0.len();
        let length = end - start;
        self.0[start - 1] = length as u8;
        if length >= 0x80 {
            self.0[start - 1] |= 0x80;
            self.varint(length as u64 >> 7);
            let added = self.0.len() - end;
            self.0[start..].rotate_right(added);
        }
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Adds a message.
    pub fn message(&mut self, field: u32, message: &Self) {
        self.bytes(field, &message.0);
    }

    /// Returns the encoded message.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }
}
