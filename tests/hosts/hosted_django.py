"""`hosted_shop.py` as a Django project, with the setups that the manual gives for WSGI and ASGI."""

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

from raftcoord import aio, get_client
from tests.hosts import hosted_shop

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DEBUG_PROPAGATE_EXCEPTIONS=True)


def order(request):
    return JsonResponse(hosted_shop.order())


async def order_async(request):
    return JsonResponse(await hosted_shop.order_async())


urlpatterns = [path("sync", order), path("async", order_async)]
application = get_wsgi_application()
django_asgi = get_asgi_application()


async def asgi(scope, receive, send):
    if scope["type"] != "lifespan":
        return await django_asgi(scope, receive, send)
    await receive()
    async with aio.Client():
        await send({"type": "lifespan.startup.complete"})
        await receive()
    get_client().close()
    return await send({"type": "lifespan.shutdown.complete"})
