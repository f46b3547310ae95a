"""Programs that send the files in ./source through an S3 library and write them to ./back: `libraries.py LIBRARY`.

Each runs in its own process, because these libraries start threads and read global settings. The bucket has the name
of the library. The endpoint and the credentials come from the environment and are passed explicitly.
"""

import os
import sys
from importlib.resources import files
from pathlib import Path

URL, REGION = os.environ["AWS_ENDPOINT_URL"], os.environ["AWS_DEFAULT_REGION"]
KEY, SECRET = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
PART_SIZE = 5 * 1024 * 1024
SOURCE = Path("source")
FILES = {str(path.relative_to(SOURCE)): path.read_bytes() for path in sorted(SOURCE.rglob("*")) if path.is_file()}


def with_boto3():
    import boto3
    from botocore.config import Config

    session, config = boto3.Session(KEY, SECRET, region_name=REGION), Config(retries={"total_max_attempts": 1})
    bucket = session.resource("s3", endpoint_url=URL, config=config).Bucket("boto3")
    for name in FILES:
        bucket.upload_file(str(SOURCE / name), name)
    return [(entry.key, entry.get()["Body"].read()) for entry in bucket.objects.all()]


def with_minio():
    from minio import Minio
    from minio.commonconfig import ComposeSource
    from urllib3 import PoolManager

    s3 = Minio(URL.removeprefix("http://"), KEY, SECRET, secure=False, http_client=PoolManager(retries=False))
    for name in FILES:
        s3.fput_object("minio", f"/new/{name}", str(SOURCE / name), part_size=PART_SIZE)
        s3.compose_object("minio", name, [ComposeSource("minio", f"new/{name}")])
        s3.remove_object("minio", f"new/{name}")
    assert (s3.get_bucket_tags("minio"), s3.get_bucket_lifecycle("minio")) == (None, None)
    names = [entry.object_name for entry in s3.list_objects("minio", recursive=True, include_user_meta=True)]
    return [(name, s3.get_object("minio", name).data) for name in names]


def with_s3fs():
    import s3fs

    fs = s3fs.S3FileSystem(key=KEY, secret=SECRET, endpoint_url=URL, default_block_size=PART_SIZE)
    for name, content in FILES.items():
        with fs.open(f"s3fs/{name}.new", "wb") as file:
            file.write(content)
        fs.mv(f"s3fs/{name}.new", f"s3fs/{name}")
    start, end = PART_SIZE - 5, PART_SIZE + 5
    assert fs.cat_file("s3fs/large", start=start, end=end) == FILES["large"][start:end]
    return [(path.removeprefix("s3fs/"), fs.cat_file(path)) for path in fs.find("s3fs")]


def with_pyarrow():
    from pyarrow.fs import FileSelector, S3FileSystem

    fs = S3FileSystem(access_key=KEY, secret_key=SECRET, endpoint_override=URL, region=REGION)
    fs.create_dir("pyarrow/temporary/d")
    for name, content in FILES.items():
        with fs.open_output_stream("pyarrow/temporary/d/f", compression=None) as file:
            file.write(content)
        fs.move("pyarrow/temporary/d/f", f"pyarrow/{name}")
    fs.delete_dir("pyarrow/temporary")
    found = (entry.path for entry in fs.get_file_info(FileSelector("pyarrow", recursive=True)) if entry.is_file)
    return [(path.removeprefix("pyarrow/"), fs.open_input_file(path).read()) for path in found]


def with_polars():
    import polars as pl

    access = {"aws_access_key_id": KEY, "aws_secret_access_key": SECRET, "aws_endpoint_url": URL, "aws_region": REGION}
    options = {"storage_options": {**access, "aws_allow_http": "true"}, "credential_provider": None}
    frame = pl.DataFrame({"name": list(FILES), "content": list(FILES.values())})
    frame[:2].write_parquet("s3://polars/first.parquet", **options)
    frame[2:].write_parquet("s3://polars/second.parquet", **options)
    return pl.scan_parquet("s3://polars/*.parquet", **options).collect().rows()


def with_duckdb():
    import duckdb

    database = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False})
    (extension,) = Path(str(files("duckdb_extension_httpfs"))).rglob("httpfs.duckdb_extension")
    database.execute(f"LOAD '{extension}'")
    database.execute(
        f"CREATE SECRET (TYPE s3, KEY_ID '{KEY}', SECRET '{SECRET}', ENDPOINT '{URL.removeprefix('http://')}', "
        f"REGION '{REGION}', URL_STYLE 'path', USE_SSL false)"
    )
    database.execute("CREATE TABLE files (name VARCHAR, content BLOB)")
    database.executemany("INSERT INTO files VALUES (?, ?)", list(FILES.items()))
    database.execute("COPY (FROM files WHERE name != 'large') TO 's3://duckdb/first.parquet'")
    database.execute("COPY (FROM files WHERE name = 'large') TO 's3://duckdb/second.parquet'")
    return database.execute("FROM 's3://duckdb/*.parquet'").fetchall()


if __name__ == "__main__":
    for name, content in globals()[f"with_{sys.argv[1]}"]():
        path = Path("back", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as file:
            file.write(content)
