//! Conversion of NetworkPolicy ipBlocks to address ranges. An exception applies only to its own block; another block
//! may still include those addresses.

use std::net::IpAddr;

use crate::IpBlock;

/// Returns the blocks' addresses as sorted, inclusive ranges that neither overlap nor touch.
pub(crate) fn to_ranges(blocks: &[&IpBlock]) -> Vec<(IpAddr, IpAddr)> {
    let mut ranges: Vec<_> = blocks.iter().copied().flat_map(remaining_ranges).collect();
    ranges.sort_unstable();
    let mut joined: Vec<(IpAddr, IpAddr)> = Vec::new();
    for (first, last) in ranges {
        match joined.last_mut() {
            Some((_, end)) if first <= *end || Some(first) == offset(*end, 1) => {
                *end = last.max(*end);
            }
            _ => joined.push((first, last)),
        }
    }
    joined
}

/// Subtracts an `ipBlock`'s `except` ranges from its CIDR. Returns the first and last address of each remaining range.
fn remaining_ranges(block: &IpBlock) -> Vec<(IpAddr, IpAddr)> {
    let mut except: Vec<_> =
        block.except.iter().map(|range| (*range.start(), *range.end())).collect();
    except.sort_unstable();
    let mut remaining = Vec::new();
    let mut next = *block.range.start();
    let end = *block.range.end();
    for (first, last) in except.into_iter().filter(|(first, _)| *first <= end) {
        if let Some(before) = offset(first, -1)
            && next <= before
        {
            remaining.push((next, before));
        }
        if last >= end {
            return remaining;
        }
        next = offset(last, 1).map_or(next, |after| after.max(next));
    }
    remaining.push((next, end));
    remaining
}

/// Adds an offset to an address. Returns `None` on overflow.
fn offset(address: IpAddr, by: i32) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(address) => IpAddr::V4(address.to_bits().checked_add_signed(by)?.into()),
        IpAddr::V6(address) => IpAddr::V6(address.to_bits().checked_add_signed(by.into())?.into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_removed_and_adjacent_ranges_merged() {
        let ip = |text: &str| text.parse::<IpAddr>().expect(text);
        let block = |(first, last), except: &[(&str, &str)]| IpBlock {
            range: ip(first)..=ip(last),
            except: except.iter().map(|(first, last)| ip(first)..=ip(last)).collect(),
        };
        let holes = [
            ("0.0.0.0", "9.255.255.255"),
            ("1.0.0.0", "1.0.0.3"),
            ("11.0.0.0", "11.0.0.255"),
            ("128.0.0.0", "255.255.255.255"),
        ];
        let blocks = [
            block(("::", "::ff"), &[]),
            block(("0.0.0.0", "255.255.255.255"), &holes),
            block(("11.0.0.0", "11.0.0.127"), &[]),
        ];
        let ranges = [("10.0.0.0", "11.0.0.127"), ("11.0.1.0", "127.255.255.255"), ("::", "::ff")];
        assert_eq!(
            to_ranges(&blocks.each_ref()),
            ranges.map(|(first, last)| (ip(first), ip(last)))
        );
    }
}
