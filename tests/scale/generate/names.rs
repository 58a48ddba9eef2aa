//! Names like those of photos, sources, documents, logs and content-addressed objects. They have random
//! parts, because plain counters would compress better than real names.

use rand::RngExt;
use rand::rngs::SmallRng;

fn pick(random: &mut SmallRng, letters: &[u8]) -> char {
    char::from(letters[random.random_range(0..letters.len())])
}

fn word(random: &mut SmallRng) -> String {
    let syllables: u32 = random.random_range(2..5);
    (0..syllables).flat_map(|_| [pick(random, b"bcdfghklmnprstvw"), pick(random, b"aeiou")]).collect()
}

pub fn directory(random: &mut SmallRng, number: u64) -> String {
    format!("{}-{number}", word(random))
}

/// The files of one directory are of one kind.
pub fn file(random: &mut SmallRng, directory: u64, number: u64) -> String {
    let day = 20_250_101 + random.random_range(0..12_u32) * 100 + random.random_range(0..28_u32);
    match directory % 5 {
        0 => format!("IMG_{day}_{number:04}.jpg"),
        1 => format!("{}_{}{number}.py", word(random), word(random)),
        2 => format!("{} {} ({number}).pdf", word(random), word(random)),
        3 => format!("{}-{day}.{number}.log.gz", word(random)),
        _ => format!("{:032x}", random.random::<u128>()),
    }
}
