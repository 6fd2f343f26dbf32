ROOT_URLCONF = "app"
SECRET_KEY = "only for this example"
ALLOWED_HOSTS = ["127.0.0.1"]
MIDDLEWARE = ["tkcoord.django.RefusalMiddleware"]
