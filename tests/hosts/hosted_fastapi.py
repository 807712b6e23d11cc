"""`hosted_shop.py` as a FastAPI service, with the `lifespan` that the manual gives."""

from contextlib import asynccontextmanager

from fastapi import FastAPI

from raftcoord import aio, get_client
from tests.hosts import hosted_shop


@asynccontextmanager
async def lifespan(app):
    async with aio.Client():
        yield
    get_client().close()


application = FastAPI(lifespan=lifespan)
application.get("/sync")(hosted_shop.order)
application.get("/async")(hosted_shop.order_async)
