"""Real clients copy a source tree and a large file in and out."""

import os
import shutil

import pytest

from harness.basics import MIB, ROOT, run, size

from .site import HOSTILE

pytestmark = pytest.mark.needs("aws", "s3cmd", "rclone")


@pytest.fixture(scope="module")
def tree(site):
    tree = shutil.copytree(ROOT / size("master", "chunkfile"), site.work / "tree")
    # The clients copy no empty directories, which a used checkout can have.
    run("find", tree, "-type", "d", "-empty", "-delete")
    (tree / "a dir+é").mkdir()
    for name in ["with space", "a+b", "100%", "%41", "größe 日本語.txt", "q?&=#;'", HOSTILE]:
        (tree / "a dir+é" / name).write_text(name)
    (tree / "empty").touch()
    (tree / "parts").write_bytes(os.urandom(20 * MIB))
    return tree


@pytest.fixture(autouse=True)
def credentials(admin):
    url = os.environ["DFS_S3_URL"]
    remotes = {
        "S3": {
            "TYPE": "s3",
            "PROVIDER": "Other",
            "ENDPOINT": url,
            "ACCESS_KEY_ID": admin.key,
            "SECRET_ACCESS_KEY": admin.secret,
        },
        "DAV": {
            "TYPE": "webdav",
            "URL": os.environ["DFS_WEBDAV_URL"],
            "USER": admin.key,
            "PASS": run("rclone", "obscure", admin.secret).stdout.strip(),
        },
    }
    os.environ.update(
        {
            f"RCLONE_CONFIG_{remote}_{key}": value
            for remote, keys in remotes.items()
            for key, value in keys.items()
        }
    )
    os.environ.update(AWS_ACCESS_KEY_ID=admin.key, AWS_SECRET_ACCESS_KEY=admin.secret, AWS_MAX_ATTEMPTS="1")


def s3_command(name):
    url = os.environ["DFS_S3_URL"]
    host = url.removeprefix("http://")
    options = {
        "aws": ["--endpoint-url", url, "s3"],
        "s3cmd": ["--no-ssl", f"--host={host}", f"--host-bucket={host}"],
    }
    return [name, *options[name]]


@pytest.mark.parametrize("name", ["aws", "s3cmd"])
def test_a_tree_is_synced_in_and_out(site, tree, name):
    client = s3_command(name)
    run(*client, "mb", f"s3://{name}")
    assert "upload" in run(*client, "sync", f"{tree}/", f"s3://{name}/").stdout
    assert "upload" not in run(*client, "sync", f"{tree}/", f"s3://{name}/").stdout
    run(*client, "sync", f"s3://{name}/", f"{site.work}/{name}/")
    for copy in (site.top / name, site.work / name):
        run("diff", "-r", tree, copy)
    run(*client, "rb", "--force", *["--recursive"] * (name == "s3cmd"), f"s3://{name}")
    assert not (site.top / name).exists()


def test_s3cmd_changes_and_moves_an_object_with_tags_and_an_expiry(site, bucket):
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 9}}
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
    bucket.write("key", bytes(6 * MIB), Tagging="a=b")
    key, moved = [f"s3://{bucket.name}/{name}" for name in ("key", "moved")]
    config = site.work / "s3cmd.ini"
    config.write_text("[default]\nmultipart_copy_chunk_size_mb = 5\n")

    run(*s3_command("s3cmd"), "modify", "--add-header=Cache-Control:no-store", key)
    run(*s3_command("s3cmd"), "--config", config, "mv", key, moved)
    head = bucket.head_object(Key="moved")
    assert (bucket.names(), head["CacheControl"], head["ETag"][-3:]) == (["moved"], "no-store", '-2"')


@pytest.mark.parametrize(("remote", "other"), [("s3", "dav"), ("dav", "s3")])
def test_rclone_reads_by_one_protocol_what_it_wrote_by_the_other(site, tree, remote, other):
    run("rclone", "sync", "--retries", "1", tree, f"{remote}:by-{remote}")
    run("rclone", "check", tree, f"{remote}:by-{remote}")
    run("rclone", "check", "--download", tree, f"{other}:by-{remote}")
    run("diff", "-r", tree, site.top / f"by-{remote}")


def test_a_large_file_is_copied_in_parts(site, admin):
    parts = size(256, 4)
    large = site.work / "large/file"
    large.parent.mkdir()
    run("dd", "if=/dev/urandom", f"of={large}", "bs=1M", f"count={8 * parts}")

    admin.s3.create_bucket(Bucket="parts")
    run(*s3_command("aws"), "sync", large.parent, "s3://parts/large", timeout=900)
    assert admin.s3.head_object(Bucket="parts", Key="large/file")["ETag"].endswith(f'-{parts}"')

    run("cmp", large, site.top / "parts/large/file")

    admin.s3.download_file("parts", "large/file", site.work / "downloaded")
    run("cmp", large, site.work / "downloaded")
    run("rclone", "check", "--download", large.parent, "dav:parts/large", timeout=900)
