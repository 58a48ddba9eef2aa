"""Two gateways and a mount race on the keys of a versioned bucket, while gateways and leaders are killed."""

import json
import os
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import boto3
import botocore.config
from botocore.exceptions import BotoCoreError, ClientError

from harness import faults
from harness.basics import size, wait_for

from .bucket_writer import write_by_mount

SEED = int(os.environ.get("DFS_FAULT_SEED", 1))
KILLS = size(12, 2)
STEPS_BETWEEN_FAULTS = 25
BUCKET = {"Bucket": "raced"}
LOST_RACES = {"PreconditionFailed", "NoSuchKey", "SlowDown", "ServiceUnavailable"}


def new_body():
    return os.urandom(16).hex().encode()


class Race:
    """The steps of the writers, and what was acknowledged to them."""

    def __init__(self):
        self.versions = []
        self.markers = []
        self.deleted = []
        self.won = []
        self.claims = 0
        self.steps = Counter()
        self.mount_pause = 0.2
        self.ended = threading.Event()

    def put(self, s3, key="dir/plain", **condition):
        body = new_body()
        self.versions.append((key, s3.put_object(**BUCKET, Key=key, Body=body, **condition)["VersionId"], body))

    def swap(self, s3):
        etag = s3.head_object(**BUCKET, Key="state")["ETag"]
        self.put(s3, "state", IfMatch=etag)
        self.won.append(etag)

    def next_claim(self):
        self.claims += 1
        return f"claim-{self.claims // 3}"

    def claim(self, s3):
        key = self.next_claim()
        self.put(s3, key, IfNoneMatch="*")
        self.won.append(key)

    def delete(self, s3):
        self.markers.append(s3.delete_object(**BUCKET, Key="dir/plain")["VersionId"])

    def retract(self, s3):
        version = s3.put_object(**BUCKET, Key="dir/plain", Body=new_body())["VersionId"]
        s3.delete_object(**BUCKET, Key="dir/plain", VersionId=version)
        self.deleted.append(version)

    def use_gateway(self, name, s3):
        rng = random.Random(f"{SEED} {name}")
        while not self.ended.wait(rng.uniform(0, 0.05)):
            try:
                rng.choice([self.put, self.swap, self.swap, self.claim, self.delete, self.retract])(s3)
                self.steps[name] += 1
            except ClientError as error:
                assert error.response["Error"]["Code"] in {*LOST_RACES, "503"}, error
                # On a slow machine, the mount changes the key during every attempt of a gateway.
                if error.response["Error"]["Code"] == "SlowDown":
                    self.mount_pause = min(2 * self.mount_pause, 3)
            except BotoCoreError:
                self.ended.wait(0.2)

    def use_mount(self, name, actor):
        rng = random.Random(f"{SEED} {name}")
        steps = [("replace", "state"), *((step, "dir/plain") for step in ("replace", "overwrite", "remove"))]
        while not self.ended.wait(rng.uniform(0, self.mount_pause)):
            step, key = rng.choice([*steps, ("claim", f"claim-{self.claims // 3 + 1}")])
            if actor(write_by_mount, step, key, new_body()):
                self.won.append(key)
            self.steps[name] += 1

    def check(self, s3):
        pages = s3.get_paginator("list_object_versions").paginate(**BUCKET, MaxKeys=97).build_full_result()
        listed = Counter(row["VersionId"] for row in pages["Versions"] + pages["DeleteMarkers"])
        assert self.versions and self.markers and self.deleted and self.won

        for key, version, body in self.versions:
            assert listed[version] == 1, (key, version)
            assert s3.get_object(**BUCKET, Key=key, VersionId=version)["Body"].read() == body
        assert [marker for marker in self.markers if listed[marker] != 1] == []
        assert [version for version in self.deleted if listed[version]] == []
        assert [prize for prize, winners in Counter(self.won).items() if winners > 1] == []
        print({kind: len(getattr(self, kind)) for kind in ("versions", "markers", "deleted", "won")})


def connect(cluster, gateway):
    keys = json.loads(cluster.dfs("--json", "access", "key", "writer").stdout)
    wait_for("the gateway listens", lambda: cluster.address(gateway.name) in gateway.log.read_text())
    return boto3.client(
        "s3",
        "us-east-1",
        endpoint_url=f"http://{cluster.address(gateway.name)}",
        aws_access_key_id=keys["access_key"],
        aws_secret_access_key=keys["secret_key"],
        config=botocore.config.Config(retries={"total_max_attempts": 1}, read_timeout=120),
    )


def test_no_acknowledged_version_is_lost(cluster):
    cluster.start(masters=3)
    cluster.dfs("access", "create", "writer", "--out", cluster.work / "writer.credential")
    actor = cluster.mount("hard").actor()
    clients = [connect(cluster, cluster.gateway()) for _ in range(2)]
    race = Race()

    def prepare(s3):
        s3.create_bucket(**BUCKET)
        s3.put_bucket_versioning(**BUCKET, VersioningConfiguration={"Status": "Enabled"})
        race.put(s3, "state")

    def wait_for_progress():
        goals = {name: race.steps[name] + STEPS_BETWEEN_FAULTS for name in writers}
        for name, writer in writers.items():
            wait_for(f"writer {name} advances", lambda n=name, w=writer: w.done() or race.steps[n] >= goals[n], 300)
            assert not writer.done(), writer.result()

    with ThreadPoolExecutor(5, initializer=cluster.enter) as pool:
        pool.submit(prepare, clients[0]).result()
        writers = {name: pool.submit(race.use_gateway, name, s3) for name, s3 in enumerate(2 * clients)}
        writers["mount"] = pool.submit(race.use_mount, "mount", actor)
        try:
            for number in range(KILLS):
                wait_for_progress()
                with faults.kill(cluster.gateways[number % 2]):
                    if number % 3 == 1:
                        faults.replace_leader(cluster)
            wait_for_progress()
        finally:
            race.ended.set()

        for writer in writers.values():
            writer.result()
        pool.submit(race.check, clients[0]).result()
    cluster.dfs("fsck")
