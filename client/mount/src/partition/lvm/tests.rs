use bytes::BufMut as _;
use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::{BlockDeviceExt as _, MemDevice};

use super::{
    label::{AREA_MAGIC, checksum},
    *,
};

const SIZE: usize = 64 << 10;
/// The physical volume, whose extents of 1 KiB start 8 KiB into it.
const MEMBER: Partition = Partition { number: 2, offset: 4096, size_bytes: 48 << 10 };
const DATA: u64 = MEMBER.offset + 8192;
const AREA_START: usize = 4096;
const AREA_BYTES: usize = 4096;

const GROUP: &str = r#"guest {
id = "g" seqno = 3 extent_size = 2
physical_volumes {
pv0 { id = "aaaaaa-aaaa-aaaa-aaaa-aaaa-aaaa-aaaaaa" device = "/dev/\"} #" pe_start = 16 }
pv1 { id = "b" pe_start = 16 }
}
logical_volumes {
root { status = ["READ", "VISIBLE"]
segment2 { start_extent = 0 extent_count = 2 type = "striped" stripes = ["pv0", 10] } # "
segment10 { start_extent = 2 extent_count = 3 type = "striped" stripes = ["pv0", 1] } }
far { status = ["VISIBLE"] segment1 { start_extent = 0 extent_count = 1 type = "striped" stripes = ["pv1", 0] } }
long { status = ["VISIBLE"] segment1 { start_extent = 0 extent_count = 2 type = "striped" stripes = ["pv0", 39] } }
thin { status = ["VISIBLE"] segment1 { start_extent = 0 extent_count = 1 type = "thin" } }
snap { status = ["VISIBLE"] segment1 { start_extent = 0 extent_count = 1 type = "striped" stripes = ["pv0", 20] } }
snapshot0 { status = ["READ"] segment1 { type = "snapshot" origin = "root" cow_store = "snap" } }
}
}
"#;

/// A disk whose metadata text wraps around the end of its area.
fn image(text: &[u8]) -> Vec<u8> {
    let mut image = vec![0; SIZE];
    let member = &mut image[MEMBER.offset as usize..];
    let mut label = &mut member[512..];
    label.put_slice(b"LABELONE\x01\0\0\0\0\0\0\0\0\0\0\0\x20\0\0\0LVM2 001");
    label.put_bytes(b'a', 32);
    for field in [MEMBER.size_bytes, 8192, 0, 0, 0, AREA_START as u64, AREA_BYTES as u64] {
        label.put_u64_le(field);
    }
    let area = &mut member[AREA_START..][..AREA_BYTES];
    let (first, rest) = text.split_at(text.len().min(512));
    area[AREA_BYTES - 512..][..first.len()].copy_from_slice(first);
    area[512..][..rest.len()].copy_from_slice(rest);
    let mut header = &mut area[4..];
    header.put_slice(AREA_MAGIC);
    header.put_u32_le(1);
    for field in [AREA_START, AREA_BYTES, AREA_BYTES - 512, text.len()] {
        header.put_u64_le(field as u64);
    }
    header.put_u32_le(checksum(text));
    seal(&mut image);
    image
}

/// Sets the checksums of the label and of the area's header.
fn seal(image: &mut [u8]) {
    for (start, field) in [(512, 16), (AREA_START, 0)] {
        let sector = &mut image[MEMBER.offset as usize + start..][..512];
        let sum = checksum(&sector[field + 4..]);
        (&mut sector[field..]).put_u32_le(sum);
    }
}

async fn found_in(image: Vec<u8>) -> (MemDevice, Vec<LogicalVolume>, Vec<String>) {
    let device = MemDevice::new(SIZE as u64);
    device.write_at(0, image).await.unwrap();
    let mut skipped = Vec::new();
    let volumes = read(&device, &[MEMBER], &mut skipped).await.unwrap();
    (device, volumes, skipped)
}

#[tokio::test]
async fn linear_volumes_are_mapped_and_all_others_are_named() {
    let (_, volumes, skipped) = found_in(image(GROUP.as_bytes())).await;
    let pieces = [(10, 2), (1, 3)].map(|(first, count)| Partition {
        number: 2,
        offset: DATA + first * 1024,
        size_bytes: count * 1024,
    });
    assert_eq!(volumes, [LogicalVolume { name: "guest/root".to_owned(), pieces: pieces.into() }]);
    let expected = [
        "logical volume guest/far, which continues on another disk",
        "logical volume guest/long, which has invalid metadata",
        "logical volume guest/snap, which is of type \"snapshot\" instead of linear",
        "logical volume guest/thin, which is of type \"thin\" instead of linear",
    ];
    assert_eq!(skipped, expected);

    let (_, volumes, skipped) =
        found_in(image(GROUP.replace("cow_store", "merging_store").as_bytes())).await;
    assert!(volumes.iter().all(|volume| volume.name != "guest/root"), "{skipped:?}");

    let mut corrupt = image(GROUP.as_bytes());
    corrupt[MEMBER.offset as usize + AREA_START + 600] ^= 1;
    for image in [corrupt, image(&b"a{".repeat(1500))] {
        let (_, volumes, skipped) = found_in(image).await;
        assert!(
            volumes.is_empty() && skipped[0].contains("no readable volume group"),
            "{skipped:?}"
        );
    }
}

#[tokio::test]
async fn io_is_split_at_the_segments_of_its_volume() {
    let (device, volumes, _) = found_in(image(GROUP.as_bytes())).await;
    let device = &device;
    let submit = |io| {
        volumes[0].submit(io, |io| async { device.submit(io).await.map_err(|error| error.errno()) })
    };
    let mut data = vec![0; 2048];
    StdRng::seed_from_u64(1).fill_bytes(&mut data);
    submit(Io::Write { offset: 1536, data: data.clone().into(), fua: false }).await.unwrap();
    assert_eq!(device.read_at(DATA + 10 * 1024 + 1536, 512).await.unwrap(), data[..512]);
    assert_eq!(device.read_at(DATA + 1024, 1536).await.unwrap(), data[512..]);
    assert_eq!(submit(Io::Read { offset: 1536, len: 2048 }).await, Ok(IoDone::Data(data.into())));
    submit(Io::Read { offset: 4608, len: 1024 }).await.unwrap_err();
}

#[tokio::test]
async fn mutated_metadata_never_leads_outside_its_partition() {
    const NUMBERS: [&str; 6] = ["0", "7", "40", "-1", "36028797018963968", "18446744073709551615"];
    let mut mapped = 0;
    for seed in 0..3000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut words: Vec<_> = GROUP.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        for _ in 0..random.random_range(0..12) {
            let at = random.random_range(0..words.len());
            let digits = words[at].iter().take_while(|byte| byte.is_ascii_digit()).count();
            if digits > 0 {
                words[at].splice(..digits, NUMBERS[random.random_range(0..NUMBERS.len())].bytes());
            } else if random.random_bool(0.1) {
                let other = words[random.random_range(0..words.len())].clone();
                words[at] = if random.random() { other } else { random.random::<[u8; 2]>().into() };
            }
        }
        let mut image = image(&words.join(&b' '));
        if seed % 3 == 0 {
            let header = MEMBER.offset as usize + [512, AREA_START][random.random_range(0..2)];
            let field =
                &mut image[header + random.random_range(20..120)..][..random.random_range(1..9)];
            field.fill([0, 0xff, random.random()][random.random_range(0..3)]);
            seal(&mut image);
        }
        let (_, volumes, skipped) = found_in(image).await;
        let printed = volumes.iter().map(|volume| &volume.name).chain(&skipped);
        assert!(!printed.flat_map(|text| text.chars()).any(char::is_control), "seed {seed}");
        for Partition { offset, size_bytes, .. } in
            volumes.into_iter().flat_map(|volume| volume.pieces)
        {
            let is_inside =
                offset >= MEMBER.offset && offset + size_bytes <= MEMBER.offset + MEMBER.size_bytes;
            assert!(
                is_inside && size_bytes > 0 && offset.is_multiple_of(SECTOR_BYTES),
                "seed {seed}"
            );
            mapped += 1;
        }
    }
    assert!(mapped > 1000, "only {mapped} pieces were mapped");
}
